package serde

import (
	"reflect"
	"strings"

	"github.com/twmb/franz-go/pkg/sr"
)

// A context is a part of a registry with its own subjects and IDs. A qualified subject names its context, as in ":.eu:pay-value".

// contextOf returns the prefix of a qualified subject, such as ":.eu:", or "" for any other subject.
func contextOf(subject string) string {
	rest, isQualified := strings.CutPrefix(subject, ":.")
	if !isQualified {
		return ""
	}
	name, _, _ := strings.Cut(rest, ":")
	return ":." + name + ":"
}

// subjectOfTopic returns the default subject, or "" without a topic.
func subjectOfTopic(topic string, isKey bool) string {
	switch {
	case topic == "":
		return ""
	case isKey:
		return topic + "-key"
	}
	return topic + "-value"
}

// subjectToRead chooses the subject that decides on the context of a topic's IDs. Either argument may be empty. One codec can serve
// a source and an output, so an option that names the subject of another topic says nothing about this one.
func subjectToRead(option, ofTopic string) string {
	name := strings.TrimPrefix(option, contextOf(option))
	isOfATopic := strings.HasSuffix(name, "-value") || strings.HasSuffix(name, "-key")
	if option == "" || (isOfATopic && ofTopic != "" && name != ofTopic) {
		return ofTopic
	}
	return option
}

// qualify returns the full name of a subject that a schema of the subject parent refers to.
func qualify(subject, parent string) string {
	if contextOf(subject) != "" {
		return subject
	}
	return contextOf(parent) + subject
}

// hasDefaultSubject reports whether a client has the option sr.DefaultParams(sr.Subject(...)), with which a program can choose
// the context of all IDs. Package sr has no method for that.
func hasDefaultSubject(client *sr.Client) bool {
	params, _ := client.OptValue(sr.DefaultParams).(sr.Param)
	subject := reflect.ValueOf(params).FieldByName("subject")
	return subject.IsValid() && !subject.IsZero()
}
