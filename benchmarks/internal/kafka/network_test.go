package kafka

import (
	"io"
	"net"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

func TestAProxyDelaysBothDirections(t *testing.T) {
	echo, err := net.Listen("tcp", "127.0.0.1:0")
	require.NoError(t, err)
	defer echo.Close()
	go func() {
		for {
			c, err := echo.Accept()
			if err != nil {
				return
			}
			go func() {
				_, _ = io.Copy(c, c)
				c.Close()
			}()
		}
	}()
	var d proxies
	addr, err := d.add(echo.Addr().String())
	require.NoError(t, err)
	defer d.close()
	c, err := net.Dial("tcp", addr)
	require.NoError(t, err)
	defer c.Close()
	d.setRoundTrip(40 * time.Millisecond)
	began := time.Now()
	_, err = c.Write([]byte("hello"))
	require.NoError(t, err)
	got := make([]byte, 5)
	_, err = io.ReadFull(c, got)
	require.NoError(t, err)
	require.Equal(t, "hello", string(got))
	require.GreaterOrEqual(t, time.Since(began), 40*time.Millisecond)
}

func TestNetworksHaveNames(t *testing.T) {
	for _, name := range Networks() {
		n, err := ParseNetwork(name)
		require.NoError(t, err)
		require.Equal(t, name, n.String())
	}
	_, err := ParseNetwork("moon")
	require.ErrorContains(t, err, "local, 2ms, 10ms, 3-nodes")
}
