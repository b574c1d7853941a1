package result

import (
	"errors"
	"fmt"
	"testing"

	"github.com/stretchr/testify/require"
)

func TestARatioAboveOneMeansThatOursIsBetter(t *testing.T) {
	got := Compare("case", "records/s", []float64{100, 300, 200}, "peer", []float64{50, 100, 400})
	require.Equal(t, Compared{Case: "case", Ours: 200, Peer: "peer", PeerValue: 100, Unit: "records/s", Ratio: 2, Min: 0.5, Max: 3, Rounds: 3}, got)
	require.Equal(t, 2.5, Median([]float64{4, 1, 3, 2}))
	require.Equal(t, Compared{Case: "case", Ours: 2, Peer: "peer", PeerValue: 9, Unit: "ms", Ratio: 4.5, Min: 4, Max: 5, Rounds: 2},
		CompareTimes("case", "ms", []float64{2, 2}, "peer", []float64{8, 10}))
}

func TestResultsHaveFourSignificantDigits(t *testing.T) {
	for x, want := range map[float64]float64{0: 0, 1234567: 1235000, 12.34567: 12.35, 0.00123456: 0.001235, 999.96: 1000, 100: 100} {
		require.Equal(t, want, roundSignificant(x), x)
	}
	require.Equal(t, Measured{Case: "case", Metric: "m", Value: 2, Unit: "MiB", Min: 1, Max: 3, Rounds: 3}, Measure("case", "m", "MiB", []float64{3, 1, 2}))
}

func TestAPercentileIsOneOfTheValues(t *testing.T) {
	sorted := []float64{1, 2, 3, 4}
	for p, want := range map[float64]float64{0: 1, 50: 2, 51: 3, 99: 4, 100: 4} {
		require.Equal(t, want, Percentile(sorted, p), p)
	}
}

func TestRoundsAlternateAndTheFirstIsNotCounted(t *testing.T) {
	var ran []string
	got, err := Rounds([]string{"a", "b"}, 2, func(c string, round int) (float64, error) {
		ran = append(ran, fmt.Sprint(c, round))
		return float64(10*round + len(ran)), nil
	})
	require.NoError(t, err)
	require.Equal(t, []string{"b0", "a0", "a1", "b1", "b2", "a2"}, ran)
	require.Equal(t, map[string][]float64{"a": {13, 26}, "b": {14, 25}}, got)
	_, err = Rounds([]string{"a"}, 1, func(string, int) (float64, error) { return 0, errors.New("injected failure") })
	require.EqualError(t, err, "injected failure")
}

func TestNumbersAreShownWithTwoDigits(t *testing.T) {
	for x, want := range map[float64]string{0.9999: "1.0", 0: "0", 0.03517: "0.035", 0.9: "0.90", 9.96: "10", 12.345: "12", 1234567: "1,200,000"} {
		require.Equal(t, want, Number(x))
	}
}
