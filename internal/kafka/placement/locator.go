package placement

// Locator maps keys to the partitions of one module, and checks that mapping against observed keys. It is safe for concurrent use.
type Locator struct {
	*Monitor
	*Verifier
	Splits *Splits
	Guard  *Guard // nil if no record is to be refused
}
