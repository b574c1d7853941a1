package kafka

import (
	"fmt"
	"strings"
	"sync/atomic"
	"time"

	"github.com/Shopify/toxiproxy/v2"
	"github.com/Shopify/toxiproxy/v2/toxics"
	"github.com/rs/zerolog"
)

// proxies are TCP proxies, one per node, that add latency without limiting bandwidth.
type proxies struct {
	running []*toxiproxy.Proxy
	delays  []*delay
}

// add starts a proxy without a delay, and returns its address.
func (ps *proxies) add(node string) (string, error) {
	server := toxiproxy.NewServer(toxiproxy.NewMetricsContainer(nil), zerolog.Nop())
	p := toxiproxy.NewProxy(server, node, "127.0.0.1:0", node)
	for _, direction := range []string{"upstream", "downstream"} {
		added, err := p.Toxics.AddToxicJson(strings.NewReader(fmt.Sprintf(`{"type":"delay","stream":%q}`, direction)))
		if err != nil {
			return "", fmt.Errorf("adding a delay: %w", err)
		}
		ps.delays = append(ps.delays, added.Toxic.(*delay))
	}
	if err := p.Start(); err != nil {
		return "", fmt.Errorf("starting a proxy: %w", err)
	}
	ps.running = append(ps.running, p)
	return p.Listen, nil
}

func (ps *proxies) setRoundTrip(roundTrip time.Duration) {
	for _, d := range ps.delays {
		d.oneWay.Store(int64(roundTrip / 2))
	}
}

func (ps *proxies) close() {
	for _, p := range ps.running {
		p.Stop()
	}
}

// delay is like toxiproxy's latency toxic, but can change at any time. Updating that toxic interrupts every
// connection's pipe, and blocks for as long as one of them is not being read.
type delay struct{ oneWay atomic.Int64 }

func init() { toxics.Register("delay", new(delay)) }

// GetBufferSize returns how many chunks of up to 32 KiB can be in flight on a connection.
func (*delay) GetBufferSize() int { return 1024 }

// Pipe forwards the chunks of one direction of a connection.
func (d *delay) Pipe(stub *toxics.ToxicStub) {
	for {
		select {
		case <-stub.Interrupt:
			return
		case chunk := <-stub.Input:
			if chunk == nil {
				stub.Close()
				return
			}
			time.Sleep(time.Duration(d.oneWay.Load()) - time.Since(chunk.Timestamp))
			stub.Output <- chunk
		}
	}
}
