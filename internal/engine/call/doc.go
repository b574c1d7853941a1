// Package call runs the user's code for one key. It knows nothing of other keys, or of commits.
//
//   - spec*.go: the [Spec], with its validation and the rules that follow from it. Packages flow and stream each build one.
//   - call.go and attempt.go: [Call.Run] folds an event or fires a timer, with retries, and leaves a [Result].
//   - inorder.go and batch.go: the calls of events that wait for their time, and of events that share a call.
//   - key.go, emit.go, part.go and scope.go: what a fold can do with its [Key].
//
// The subfolders have what a call does with its key's collections.
package call
