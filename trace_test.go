package persistence

import (
	"reflect"
	"testing"

	"github.com/stretchr/testify/require"
)

func TestTracesAreToldTogether(t *testing.T) {
	var told []string
	follower := func(name string) Trace {
		return Trace{GivenUp: func(GiveUpInfo) { told = append(told, name) }}
	}
	v := reflect.ValueOf(follower("first").merge(Trace{}).merge(follower("second")))
	for i := range v.NumField() {
		require.False(t, v.Field(i).IsNil(), v.Type().Field(i).Name)
		v.Field(i).Call([]reflect.Value{reflect.Zero(v.Field(i).Type().In(0))})
	}
	require.Equal(t, []string{"first", "second"}, told)
}
