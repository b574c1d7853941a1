package subprocess

import (
	"bytes"
	"io"
	"strings"
	"sync"
)

// Lines returns a writer for one output of a command. It calls each with every line, without the newline, and the output
// waits meanwhile. It drops an incomplete last line, which a killed process can leave.
func Lines(each func(line string)) io.Writer { return &lineWriter{each: each} }

type lineWriter struct {
	each    func(line string)
	pending []byte
}

func (w *lineWriter) Write(b []byte) (int, error) {
	w.pending = append(w.pending, b...)
	for {
		line, rest, isComplete := bytes.Cut(w.pending, []byte("\n"))
		if !isComplete {
			return len(b), nil
		}
		w.pending = rest
		w.each(string(line))
	}
}

// Stderr returns the last 4 KiB of the standard error, or nothing if the command had a writer for it.
func (p *Process) Stderr() string {
	p.stderr.mu.Lock()
	defer p.stderr.mu.Unlock()
	return strings.TrimSpace(string(p.stderr.text))
}

// LastLine returns the last line of [Process.Stderr].
func (p *Process) LastLine() string {
	text := p.Stderr()
	return text[strings.LastIndexByte(text, '\n')+1:]
}

// tail keeps the end of a process's output.
type tail struct {
	mu   sync.Mutex
	text []byte
}

func (t *tail) Write(b []byte) (int, error) {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.text = append(t.text, b...)
	if extra := len(t.text) - 4096; extra > 0 {
		t.text = t.text[extra:]
	}
	return len(b), nil
}
