// Package tableops implements stream.Table and the operations that read or produce tables. The steps here
// call the user's functions and codecs. Package rows has their messages, states and decisions, over encoded
// values.
//
// Each operation has its own file: latest.go, lookup.go, total.go, regroup.go, join.go, outerjoin.go, top.go,
// updating.go and maptable.go. The operations share the other files:
//
//   - table.go links a table to a step or writes it to a topic, and serve.go answers queries.
//   - topic.go, missingrows.go and movedkeys.go read the user's topics.
//   - operation.go, steps.go and sums.go have the parts that several steps are built from.
//   - pending.go has the rules for changes during a backfill.
package tableops
