package codecs

// ForReading returns the codec that decodes the values of one of the user's topics. That is c itself, unless the meaning of a
// schema ID depends on the topic.
func ForReading[C any](c C, topic string) C {
	if r, ok := any(c).(interface{ ForReading(topic string) Info }); ok {
		return r.ForReading(topic).(C)
	}
	return c
}

// HasPlausibleID reports whether a value begins with a frame whose ID is low enough for a registry that counts its IDs up.
func HasPlausibleID(value []byte) bool {
	return len(value) >= frameSize && value[0] == 0 && value[1] == 0
}

// FrameOf returns the zero byte and the ID of a value for which HasPlausibleID holds.
func FrameOf(value []byte) []byte { return value[:frameSize] }
