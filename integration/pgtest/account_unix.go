//go:build unix

package pgtest

import (
	"os"
	"syscall"
)

// nobody is the conventional ID of the user and the group without privileges.
const nobody = 65534

// account is the user that runs the servers.
type account struct {
	credential *syscall.Credential // nil for the user of this process
}

// unprivileged returns an account other than root, as which PostgreSQL and PgBouncer refuse to run.
func unprivileged() (account, error) {
	if os.Geteuid() != 0 {
		return account{}, nil
	}
	return account{&syscall.Credential{Uid: nobody, Gid: nobody}}, nil
}

func (a account) own(path string) error {
	if a.credential == nil {
		return nil
	}
	return os.Chown(path, int(a.credential.Uid), int(a.credential.Gid))
}

// processAttributes also gives the child its own process group, which its watcher signals.
func (a account) processAttributes() *syscall.SysProcAttr {
	return &syscall.SysProcAttr{Setpgid: true, Credential: a.credential}
}
