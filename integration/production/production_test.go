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
	"github.com/kafkafence/persistence/internal/testing/tier"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(kafkatest.Main(m)) }

func (p *process) get(path string) (status int, body string) { return p.getWithToken(path, "") }

func (p *process) getWithToken(path, token string) (status int, body string) {
	request, err := http.NewRequest(http.MethodGet, "http://"+p.at+path, nil)
	require.NoError(p.s, err)
	request.Header.Set("Authorization", "Bearer "+token)

	r, err := http.DefaultClient.Do(request)
	if err != nil {
		return 0, err.Error()
	}
	defer r.Body.Close()
	text, err := io.ReadAll(r.Body)
	require.NoError(p.s, err)
	return r.StatusCode, string(text)
}

func (p *process) eventually(what string, condition func() bool) {
	for deadline := time.Now().Add(time.Minute); !condition(); time.Sleep(50 * time.Millisecond) {
		if time.Now().After(deadline) {
			p.Signal(syscall.SIGQUIT)
			<-p.Ended()
			require.Fail(p.s, "not within a minute: "+what, p.log.String())
		}
	}
}

func (p *process) hasMetric(metric string) bool {
	_, all := p.get("/metrics")
	return strings.Contains(all, "\n"+metric)
}

func TestTheServiceRunsWithTheDocumentedACLs(t *testing.T) {
	tier.Nightly(t)
	t.Parallel()
	s := start(t)
	s.createTopics("orders")
	s.file("orders.password", "old")
	s.file("orders.token", "secret")
	s.setPassword("orders", "old")
	s.allow("orders", permissions...)
	require.NotContains(t, s.doctor("orders"), "FAIL  ")

	p := s.run("orders")
	ready := func() bool { status, _ := p.get("/ready"); return status == http.StatusOK }
	p.eventually("the service is ready", ready)
	s.order("orders", strings.Split(strings.Repeat("{}\n", 20), "\n")...) // the last one is not valid JSON
	p.eventually("all orders are processed", func() bool {
		return p.hasMetric(`persistence_flow_dead_letters_total{cause="error",group="orders"} 1`) &&
			p.hasMetric(`persistence_input_lag_offsets{group="orders",partition="0",topic="orders"} 0`) &&
			p.hasMetric(`persistence_input_lag_offsets{group="orders",partition="1",topic="orders"} 0`)
	})
	status, state := p.get("/customers/ann")
	require.Equal(t, http.StatusUnauthorized, status, state)
	status, state = p.getWithToken("/customers/ann", "secret")
	require.Equal(t, http.StatusOK, status, state)
	require.JSONEq(t, `{"Orders": 20}`, state)
	if file := os.Getenv("KEEP_METRICS"); file != "" {
		_, all := p.get("/metrics")
		require.NoError(t, os.WriteFile(file, []byte(all), 0o600))
	}

	// The password changes on the broker first, and in the service's file later.
	s.setPassword("orders", "new")
	p.eventually("the old password is rejected", func() bool { return !ready() })
	status, why := p.get("/alive")
	require.Equal(t, http.StatusOK, status, why)
	s.file("orders.password", "new")
	p.eventually("the service is ready again", ready)
	s.order("orders", "neither")
	p.eventually("the service processes another order", func() bool { return p.hasMetric(`persistence_flow_dead_letters_total{cause="error",group="orders"} 2`) })

	require.NoError(t, p.Signal(syscall.SIGTERM))
	began := time.Now()
	require.NoError(t, p.Wait(), "%v", &p.log)
	t.Logf("the service exited within %v", time.Since(began))
}

// The service names each missing ACL. So does doctor, except for the transactional ID's, which it cannot
// test without fencing an owner.
func TestAMissingACLIsNamed(t *testing.T) {
	tier.Nightly(t)
	t.Parallel()
	s := start(t)
	for i, missing := range permissions {
		name := fmt.Sprint("without-", i)
		t.Run(fmt.Sprintf("%v on %s %s", missing.to, missing.on, missing.name), func(t *testing.T) {
			t.Parallel()
			s := *s
			s.T = t
			s.createTopics(name)
			s.file(name+".password", "secret")
			s.setPassword(name, "secret")
			s.allow(name, slices.Concat(permissions[:i], permissions[i+1:])...)
			s.order(name, strings.Split(strings.Repeat("{}\n", 10), "\n")...)

			p := s.run(name)
			words := strings.ReplaceAll(missing.to.String(), "_", "")
			p.eventually("the log names the missing ACL", func() bool {
				return regexp.MustCompile("(?i)" + name + missing.name + ".*(allow|grant) [^:]*" + words + "|(allow|grant) [^:]*" + words + ".*" + name + missing.name).MatchString(p.log.String())
			})
			if missing.on != "transactional id" {
				require.Regexp(t, "FAIL  ACLs of "+missing.on+" "+name+missing.name+":.*"+missing.to.String(), s.doctor(name))
			}
		})
	}
}
