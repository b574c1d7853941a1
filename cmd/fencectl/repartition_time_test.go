package main

import (
	"context"
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/internal/testing/tier"
	"github.com/kafkafence/persistence/stream"
)

func TestADrainReopensNoWindow(t *testing.T) {
	tier.Long(t)
	for name, source := range map[string]stream.Source[string]{"default": {}, "Wait": {Wait: time.Second}, "Grace": {Grace: time.Second}} {
		for _, drains := range []bool{false, true} {
			t.Run(fmt.Sprint(name, "/drains=", drains), func(t *testing.T) {
				stays, leaves, stuck := keyAt(t, "stays", 0, 0), keyAt(t, "leaves", 0, 2), keyAt(t, "stuck", 0, 0)
				job := func(isStuck bool) *stream.Job {
					job := stream.NewJob("j", stream.Config{})
					in := stream.TryMap(stream.From(job, "visits", source), func(e stream.Event[string]) (string, error) {
						if isStuck && e.Value == stuck {
							return "", persistence.ErrTransient
						}
						return e.Value, nil
					})
					perMinute("sum", stream.ByRecordKey(in)).To("out", nil, nil)
					return job
				}
				withJobFixture(t, 2, func(f *jobFixture) {
					f.epoch = time.Now().Truncate(time.Minute).Add(-20 * time.Minute)
					f.visit(0, 0, stays)
					f.runBriefly(job(false))
					f.visit(0, 0, stuck)
					f.visit(0, 5, stays)
					member, err := job(true).NewMember(f.options()...)
					require.NoError(f, err)
					ctx, cancel := context.WithTimeout(f.Ctx, 20*time.Second)
					defer cancel()
					_ = member.Run(ctx) // the stuck key may fail the stop

					f.visit(0, 0, stays) // late
					f.visit(0, 5, leaves)
					if drains {
						f.expandVisitsTo(4)
						f.call(exitOK, repartitionSum+" --drain")
						f.drain(job(false))
						f.call(exitOK, repartitionSum)
					}
					f.visit(0, 5, stays)
					f.visit(0, 10, stays)
					f.runBriefly(job(false))
					f.runBriefly(job(false))
					var got []string
					for _, r := range f.Read("out", 0) {
						if strings.Contains(string(r.Value), stays) {
							got = append(got, strings.Trim(string(r.Value), `"`))
						}
					}
					assert.Equal(f, []string{"sum " + stays + " 1", "sum " + stays + " 2"}, got)
					assert.Equal(f, 1, len(f.Read("j.late", 0)))
				})
			})
		}
	}
}

func TestAFlowWithoutTimeThatReadsALinkCanDrain(t *testing.T) {
	leaves := keyAt(t, "leaves", 0, 2)
	withTwoPartitions(t, countUnless(never), func(s *operatedService) {
		w := format.Watermark{Source: "in", Partitions: 1, Time: time.Now().UnixMilli()}
		for p := range int32(2) {
			s.produce(&kgo.Record{Topic: "visits", Partition: p, Headers: []kgo.RecordHeader{{Key: format.FlowWatermark, Value: w.Bytes()}, {Key: format.FlowLinkDelay, Value: []byte("0")}}})
		}
		s.visit(0, 0, leaves)
		s.serve()
		s.visit(0, 0, leaves)
		s.expandVisitsTo(4)
		s.visit(2, 0, leaves)
		s.call(exitOK, "repartition --group g --input visits --snapshots state --prefix g --settled --drain")
	})
}
