//go:build !unix

package pgtest

import (
	"fmt"
	"syscall"
)

type account struct{}

func unprivileged() (account, error) {
	return account{}, fmt.Errorf("%w: local servers need a Unix system", ErrUnavailable)
}

func (account) own(string) error                        { return nil }
func (account) processAttributes() *syscall.SysProcAttr { return nil }
