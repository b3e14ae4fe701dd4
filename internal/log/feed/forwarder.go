package feed

// FenceEagerly lets package metaetcdtest of releases 0.4 and 0.5 compile. It does
// nothing: they call it only in a mode of this project's own suites.
//
// Deprecated: Use Config.FenceEagerly.
func FenceEagerly() {}
