package rows

// A deploy can make a Regroup compute its sums again. Each row then needs to be added once more, and must not be subtracted
// before that. So each row has a deploy number, that of the last such deploy before it was added. Its first step keeps that
// in Message.ID. A row with another number than the present one is outdated.

// Recomputing is the part of a Group that it has only after such a deploy. Group.Rows, Group.Sum and the samples leave out the
// outdated rows.
type Recomputing struct {
	DeployNumber uint64
	Outdated     uint64 // the number of outdated rows

	// While rows are outdated, the table keeps its earlier row, so that no reader sees the sum of only some.
	PublishesOldSum bool
	OldSum          string
}

// PublishedSum returns the group's row in the table.
func (g Group) PublishedSum() string {
	if g.PublishesOldSum {
		return g.OldSum
	}
	return g.Sum
}

// WithDeployNumber returns the group with all rows outdated, unless it already has that deploy number.
func (g Group) WithDeployNumber(deploy uint64) Group {
	if g.DeployNumber == deploy {
		return g
	}
	return Group{DeployNumber: deploy, Outdated: g.Outdated + g.Rows, PublishesOldSum: true, OldSum: g.PublishedSum()}
}

// CountOutdated counts the outdated rows of a delta in or out, and returns the delta without them. A link can still have such rows
// from before the deploy.
func (g *Group) CountOutdated(d Delta) Delta {
	if d.Old != "" && d.OldDeploy != g.DeployNumber {
		g.Outdated--
		d.Old = ""
	}
	if d.New != "" && d.NewDeploy != g.DeployNumber {
		g.Outdated++
		d.New = ""
	}
	return d
}

// KeepOldSum decides whether the table keeps its earlier row after a series of deltas, and saves that row in g if
// so. The row stays while a backfill still has outdated rows to add again, so that no reader sees a partial sum.
// sumBefore is Group.Sum before the deltas, and published is the row that the table currently has.
func (g *Group) KeepOldSum(sumBefore string) (published string, keepsOld bool) {
	published = sumBefore
	if g.PublishesOldSum {
		published = g.OldSum
	}

	g.PublishesOldSum = g.Outdated > 0
	g.OldSum = ""
	if g.PublishesOldSum {
		g.OldSum = published
	}
	return published, g.PublishesOldSum
}
