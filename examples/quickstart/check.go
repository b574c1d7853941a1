package main

import (
	"fmt"
	"slices"
)

// auditResult counts the events that were lost or counted twice.
type verdict struct {
	lost       int64
	duplicated int64
	wrong      string // describes the incorrect accounts; empty if there are none
}

// compare checks the recovered accounts against the expected totals.
func (l ledger) compare(accounts map[string]*account) (v verdict) {
	var wrong []string
	for key, must := range l {
		a := accounts[key]
		if a == nil {
			a = newAccount()
		}
		v.lost += a.Lost + must.events - a.Last
		v.duplicated += a.Duplicated
		if a.Balance != must.balance || a.Events != must.events || a.Last != must.events || a.Lost > 0 || a.Duplicated > 0 {
			wrong = append(wrong, fmt.Sprintf("%s is %+v, want %d events and a balance of %d", key, *a, must.events, must.balance))
		}
	}
	for key, a := range accounts {
		if _, ok := l[key]; !ok {
			wrong = append(wrong, fmt.Sprintf("%s is %+v, but should not exist", key, *a))
		}
	}
	if slices.Sort(wrong); len(wrong) > 0 {
		v.wrong = fmt.Sprintf("%d accounts are wrong, for example: %s", len(wrong), wrong[0])
	}
	return v
}
