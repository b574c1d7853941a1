package format

import "strconv"

// TimeNeed says which advances of its links' time a partition of a job's step can be waiting for. Earlier steps read it, and announce
// other advances only rarely. It affects no stored state. The zero value needs them all.
type TimeNeed struct {
	Kind NeedKind
	From int64 // with NeedsFrom, the lowest watermark that a timer waits for, in milliseconds since 1970
}

type NeedKind int

const (
	// NeedsAll is also what a commit without this field means.
	NeedsAll NeedKind = iota
	// NeedsFrom says that the partition has been quiet for a while. Its next event can need any time.
	NeedsFrom
	// NeedsNoneYet says that only a key's expiry could need the time, and that the partition has had no event that could set one.
	NeedsNoneYet
	// NeedsNone is like NeedsNoneYet, but the partition has had events, and none has set an expiry.
	NeedsNone
)

// String returns the value of the field "needs" in the commit metadata, or "" for NeedsAll.
func (n TimeNeed) String() string {
	switch n.Kind {
	case NeedsFrom:
		return strconv.FormatInt(n.From, 10)
	case NeedsNoneYet:
		return "none-yet"
	case NeedsNone:
		return "none"
	}
	return ""
}

// parseTimeNeed reverses TimeNeed.String. A value that it does not know needs all.
func parseTimeNeed(value string) TimeNeed {
	switch value {
	case "none-yet":
		return TimeNeed{Kind: NeedsNoneYet}
	case "none":
		return TimeNeed{Kind: NeedsNone}
	}

	if from := parseOffset([]byte(value)); from > 0 {
		return TimeNeed{Kind: NeedsFrom, From: from}
	}
	return TimeNeed{}
}
