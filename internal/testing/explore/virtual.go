//go:build synctests

package explore

const virtual = true
