package production

import (
	"fmt"
	"io"
	"net/http"
	"os"
	"regexp"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.uber.org/goleak"

	"github.com/kafkafence/persistence/integration/kafkatest"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(kafkatest.Main(m)) }

func (p *process) get(path string) (status int, body string) {
	r, err := http.Get("http://" + p.at + path)
	if err != nil {
		return 0, err.Error()
	}
	defer r.Body.Close()
	text, err := io.ReadAll(r.Body)
	require.NoError(p.s, err)
	return r.StatusCode, string(text)
}

func (p *process) eventually(what string, holds func() bool) {
	for deadline := time.Now().Add(time.Minute); !holds(); time.Sleep(50 * time.Millisecond) {
		if time.Now().After(deadline) {
			p.cmd.Process.Signal(syscall.SIGQUIT)
			<-p.gone
			require.Fail(p.s, "not within a minute: "+what, p.says())
		}
	}
}

func (p *process) shows(metric string) bool {
	_, all := p.get("/metrics")
	return strings.Contains(all, "\n"+metric)
}

func TestTheServiceRunsWithItsRights(t *testing.T) {
	t.Parallel()
	s := start(t)
	s.topics("orders")
	s.file("orders.password", "old")
	s.password("orders", "old")
	s.allow("orders", rights...)
	require.NotContains(t, s.doctor("orders"), "FAIL  ")

	p := s.run("orders")
	ready := func() bool { status, _ := p.get("/ready"); return status == http.StatusOK }
	p.eventually("it is ready", ready)
	s.order("orders", strings.Split(strings.Repeat("{}\n", 20), "\n")...) // the last one is no JSON
	p.eventually("all orders are processed", func() bool {
		return p.shows(`persistence_flow_dead_letters_total{cause="error",group="orders"} 1`) &&
			p.shows(`persistence_input_lag_offsets{group="orders",partition="0",topic="orders"} 0`) &&
			p.shows(`persistence_input_lag_offsets{group="orders",partition="1",topic="orders"} 0`)
	})
	status, state := p.get("/customers/ann")
	require.Equal(t, http.StatusOK, status, state)
	require.JSONEq(t, `{"Orders": 20}`, state)
	if file := os.Getenv("KEEP_METRICS"); file != "" {
		_, all := p.get("/metrics")
		require.NoError(t, os.WriteFile(file, []byte(all), 0o600))
	}

	// The password changes, and the file a little later.
	s.password("orders", "new")
	p.eventually("it is refused", func() bool { return !ready() })
	status, why := p.get("/alive")
	require.Equal(t, http.StatusOK, status, why)
	s.file("orders.password", "new")
	p.eventually("it is ready again", ready)
	s.order("orders", "neither")
	p.eventually("it goes on", func() bool { return p.shows(`persistence_flow_dead_letters_total{cause="error",group="orders"} 2`) })

	require.NoError(t, p.cmd.Process.Signal(syscall.SIGTERM))
	began := time.Now()
	<-p.gone
	require.True(t, p.cmd.ProcessState.Success(), p.says())
	t.Logf("it ended within %v", time.Since(began))
}

// Whatever right is missing, the service names it, and so does doctor, save the one that cannot be tried
// without fencing an owner.
func TestAMissingRightIsNamed(t *testing.T) {
	t.Parallel()
	s := start(t)
	for i, missing := range rights {
		name := fmt.Sprint("without-", i)
		t.Run(fmt.Sprintf("%v on %s %s", missing.to, missing.on, missing.name), func(t *testing.T) {
			t.Parallel()
			s := *s
			s.T = t
			s.topics(name)
			s.file(name+".password", "secret")
			s.password(name, "secret")
			s.allow(name, slices.Concat(rights[:i], rights[i+1:])...)
			s.order(name, strings.Split(strings.Repeat("{}\n", 10), "\n")...)

			p := s.run(name)
			words := strings.ReplaceAll(missing.to.String(), "_", "")
			p.eventually("it names the right", func() bool {
				return regexp.MustCompile("(?i)" + name + missing.name + ".*(allow|grant) [^:]*" + words + "|(allow|grant) [^:]*" + words + ".*" + name + missing.name).MatchString(p.says())
			})
			if missing.on != "transactional id" {
				require.Regexp(t, "FAIL  ACLs of "+missing.on+" "+name+missing.name+":.*"+missing.to.String(), s.doctor(name))
			}
		})
	}
}
