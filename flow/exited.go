package flow

import "github.com/kafkafence/persistence/internal/wait"

var errExited = wait.ErrExited

func unlessExited(f, exited func()) { wait.UnlessExited(f, exited) }
