package format

import (
	"errors"
	"math"
	"reflect"
	"strings"
	"testing"
)

func TestMetadataOfEachSnapshotFormat(t *testing.T) {
	const sentinel = "persistence:1;first=(snapshot format 2: upgrade the library);end=9223372036854775807;in=none"
	for text, m := range map[string]Metadata{
		"persistence:1;end=7;own=a;in=I":                      {End: 7, Owner: "a", Input: "I"},
		sentinel + ";logend=7;own=a;input=I":                  {End: 7, Owner: "a", Input: "I", Format: 2},
		sentinel + ";own=a":                                   {End: Unknown, Owner: "a", Format: 2},
		sentinel + ";logend=9223372036854775807;rebuilding=1": {End: math.MaxInt64, Rebuilding: true, Format: 2},
	} {
		got, ok := ParseMetadata(text)
		if m.String() != text || !reflect.DeepEqual(got, m) || ok != (m.End != Unknown) || got.CheckFormat() != nil {
			t.Errorf("%+v is encoded as %q; %q is parsed as %+v, %t", m, m, text, got, ok)
		}
	}
	if got := (Metadata{End: 7, Format: 1}).String(); got != "persistence:1;end=7" {
		t.Errorf("format 1 is encoded as %q", got)
	}
	if n, ok := ParseRepartitionLock(Metadata{Format: 2}.RepartitionLock(3)); n != 3 || !ok {
		t.Errorf("a repartition lock in format 2 is parsed as %d, %t", n, ok)
	}
	m, _ := ParseMetadata(Metadata{Format: 3}.String())
	if err := m.CheckFormat(); !errors.Is(err, ErrNewerFormat) || !strings.Contains(err.Error(), "format 3") {
		t.Errorf("format 3: %v", err)
	}
}

func TestJobFormat2HasItsOwnSentinel(t *testing.T) {
	for _, run := range []*BoundedRun{nil, {}} {
		text := Metadata{End: 7, Format: CollectionsFormat, JobFormat2: true, Bounded: run}.String()
		if !strings.Contains(text, ";first=(job format 2: upgrade the library);") {
			t.Errorf("the sentinel is missing from %s", text)
		}
		if m, ok := ParseMetadata(text); !ok || m.Primary != "" || m.String() != text {
			t.Errorf("%s is read as %+v", text, m)
		}
	}
}
