package connection

import (
	"regexp"
	"strings"
)

// parseProperties parses the Java properties format, in which =, : or whitespace separates a key
// from its value. It decodes only the common escapes, and only in values.
func parseProperties(text string) map[string]string {
	props := make(map[string]string)
	for _, line := range propertyLines(text) {
		end := strings.IndexAny(line, "=: \t")
		if end < 0 {
			end = len(line)
		}
		value := strings.TrimLeft(line[end:], " \t")
		if value != "" && strings.ContainsRune("=:", rune(value[0])) {
			value = strings.TrimLeft(value[1:], " \t")
		}
		props[line[:end]] = strings.NewReplacer(`\\`, `\`, `\:`, ":", `\=`, "=", `\#`, "#", `\!`, "!", `\ `, " ", `\t`, "\t", `\n`, "\n").Replace(value)
	}
	return props
}

var lineEnd = regexp.MustCompile(`\r\n?|\n`)

// propertyLines returns the logical lines of a properties file, without comments and blank lines. A
// line that ends in an unescaped backslash continues on the next line. As in Java, a comment cannot
// be continued, and a continuation line is never a comment.
func propertyLines(text string) (lines []string) {
	current := ""
	for _, line := range lineEnd.Split(text+"\n", -1) { // the added newline terminates a trailing continuation
		line = strings.TrimLeft(line, " \t\f")
		if current == "" && (line == "" || strings.ContainsRune("#!", rune(line[0]))) {
			continue
		}
		current += line
		if backslashes := len(line) - len(strings.TrimRight(line, `\`)); backslashes%2 == 1 {
			current = strings.TrimSuffix(current, `\`)
			continue
		}
		lines = append(lines, current)
		current = ""
	}
	return lines
}
