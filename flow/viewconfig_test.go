package flow

import (
	"log/slog"
	"reflect"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

func TestEveryViewConfigFieldReachesTheView(t *testing.T) {
	public := ViewConfig[int]{Topic: "t", Codec: JSON[int](1), Changed: func(string, int, bool) {}, Logger: slog.Default(),
		Undecodable: func(string, error) error { return nil }, MaxStaleness: time.Minute, StallTimeout: time.Hour}
	internal := internalViewConfig(public)
	for field := range reflect.TypeOf(public).Fields() {
		require.False(t, reflect.ValueOf(internal).FieldByName(field.Name).IsZero(), field.Name)
	}
	require.Equal(t, public.MaxStaleness, internal.MaxStaleness)
	require.Equal(t, public.StallTimeout, internal.StallTimeout)
}
