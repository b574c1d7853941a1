package exactjson

import (
	"encoding/json"
	jsonv2 "encoding/json/v2"
	"math/big"
	"math/rand/v2"
	"net/netip"
	"reflect"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/kafkafence/persistence/internal/values/jsontype"
)

type (
	spelled struct{ ID, AmountCents int }
	// slowlySpelled has a field that package quickjson does not support.
	slowlySpelled struct {
		spelled
		Any any
	}
)

func TestTheClosestNameIsRead(t *testing.T) {
	for document, want := range map[string]spelled{
		`{"amount_cents":1,"i_d":2}`:                {2, 1},
		`{"AMOUNT-CENTS":1}`:                        {0, 1},
		`{"AmountCents":1,"amount_cents":2}`:        {0, 1},
		`{"amount_cents":2,"AmountCents":1}`:        {0, 1},
		`{"id":1,"_id":{"$oid":"a"}}`:               {1, 0},
		`{"i_d":3,"id":2,"ID":1}`:                   {1, 0},
		`{"amount_cents":1,"__amount_cents":2}`:     {0, 1},
		`{"_id":{"$oid":"a"},"__amount_cents":2}`:   {},
		`{"amount.cents":1,"amount":2}`:             {},
		`{"schema":{},"payload":{"ID":2},"ID":1}`:   {1, 0},
		`{"schema":"v2","payload":{"Other":"one"}}`: {},
	} {
		external, stored := For(reflect.TypeFor[spelled]())
		slowExternal, slowStored := For(reflect.TypeFor[slowlySpelled]())

		for _, decode := range []func([]byte) (any, error){external.Decode, stored.Decode, slowExternal.Decode, slowStored.Decode} {
			got, err := decode([]byte(document))
			if slow, isSlow := got.(slowlySpelled); isSlow {
				got = slow.spelled
			}
			assert.NoError(t, err, document)
			assert.Equal(t, want, got, document)
		}
	}
}

func TestAStoredMemberInAnotherSpellingStaysUnreadIfItsTypeDiffers(t *testing.T) {
	const document = `{"ID":1,"amount_cents":"12.50"}`
	external, stored := For(reflect.TypeFor[spelled]())

	_, err := external.Decode([]byte(document))
	require.ErrorContains(t, err, "AmountCents")
	_, err = stored.ForPrograms().Decode([]byte(document))
	require.ErrorContains(t, err, "AmountCents")

	got, err := stored.Decode([]byte(document))
	require.NoError(t, err)
	require.Equal(t, spelled{ID: 1}, got)
}

// The oracle is encoding/json/v2, which also ignores a leading "_".
func TestRandomNamesMatchAsInVersion2(t *testing.T) {
	random := rand.New(rand.NewPCG(1, 1))
	letters := []string{"k", "K", "\u212a", "é", "É", "1", "\x11", "_", "-", "."}
	for range 5000 {
		var member string
		for range random.IntN(5) {
			member += letters[random.IntN(len(letters))]
		}

		var target struct {
			Field int `json:"k_é"`
		}
		document, _ := json.Marshal(map[string]int{member: 1})
		require.NoError(t, jsonv2.Unmarshal(document, &target, jsonv2.MatchCaseInsensitiveNames(true)))
		require.Equal(t, target.Field == 1 && !strings.HasPrefix(member, "_"), jsontype.MatchOf("k_é", member) != jsontype.NoMatch, "%q", member)
	}
}

func TestConnectsWrapperIsRefusedUnlessTheTypeReadsIt(t *testing.T) {
	for _, document := range []string{`{"schema":{"type":"struct"},"payload":{"ID":1}}`, ` { "payload": {"ID":1}, "schema": null }`} {
		external, stored := For(reflect.TypeFor[*spelled]())
		_, _, canonicalErr := external.DecodeCanonical([]byte(document))
		for _, err := range []error{canonicalErr, external.Unmarshal([]byte(document), new(*spelled)), stored.ForPrograms().Unmarshal([]byte(document), new(*spelled))} {
			assert.ErrorContains(t, err, "value.converter.schemas.enable")
		}
		assert.NoError(t, stored.Unmarshal([]byte(document), new(*spelled)), "an earlier release may have stored it")

		for _, target := range []any{new(struct{ Payload spelled }), new(map[string]any), new(struct{})} {
			external, _ := For(reflect.TypeOf(target).Elem())
			assert.NoError(t, external.Unmarshal([]byte(document), target))
		}
	}
}

func TestNoErrorQuotesAValue(t *testing.T) {
	type secrets struct {
		Small     int8
		Quoted    int `json:",string"`
		At        time.Time
		Big       *big.Int
		Address   netip.Addr
		Number    json.Number
		ByName    map[string]spelled
		ByID      map[int]int
		ByAddress map[netip.Addr]int
		Dotted    map[string]int `json:"a.b"`
	}
	external, stored := For(reflect.TypeFor[secrets]())

	for _, document := range []string{
		`{"Small":4111}`, `{"small_":4111}`, `{"Quoted":"4111x"}`, `{"At":"é4111"}`, `{"Big":"4111x"}`, `{"Big":4111.5}`, `{"Address":"4111"}`,
		`{"Number":"4111x"}`, `{"ByName":{"4111":{"ID":true}}}`, `{"ByID":{"4111x":1}}`, `4111`, `{"Small":4111x}`,
		`{"Address":"\"4111"}`, `{"ByAddress":{"4111":1}}`, `{"a.b":{"4111":true}}`,
	} {
		_, err := external.Decode([]byte(document))
		if assert.Error(t, err, document) {
			assert.NotContains(t, err.Error(), "4111")
		}
		if _, err := stored.Decode([]byte(document)); err != nil {
			assert.NotContains(t, err.Error(), "4111")
		}
	}

	_, err := external.Marshal(secrets{Number: "4111x"})
	require.EqualError(t, err, "a json.Number is not a number")

	_, err = stored.Decode([]byte(`{"At":"noon"}`))
	require.ErrorAs(t, err, new(*time.ParseError), "the cause stays available to the program")
}
