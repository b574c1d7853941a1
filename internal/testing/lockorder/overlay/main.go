// Overlay writes copies of the library's files in which the locks are those of package lockorder, and a file for the
// go command's -overlay flag. Run it in the root module:
//
//	go run ./internal/testing/lockorder/overlay bin/lockorder/overlay.json
package main

import (
	"encoding/json"
	"fmt"
	"io/fs"
	"log"
	"os"
	"path/filepath"
	"slices"
	"strings"
)

func main() {
	if len(os.Args) != 2 {
		log.Fatal("usage: overlay FILE")
	}
	if err := writeOverlay(os.Args[1]); err != nil {
		log.Fatal(err)
	}
}

func writeOverlay(overlay string) error {
	overlay, err := filepath.Abs(overlay)
	if err != nil {
		return err
	}
	root, err := os.Getwd()
	if err != nil {
		return err
	}
	sources, err := librarySources(root)
	if err != nil {
		return err
	}
	if err := os.MkdirAll(filepath.Dir(overlay), 0o755); err != nil {
		return err
	}

	replace := make(map[string]string)
	for _, path := range sources {
		code, locks, err := replaceLocks(path)
		if err != nil {
			return err
		}
		if len(locks) == 0 {
			continue
		}

		replace[path] = filepath.Join(filepath.Dir(overlay), fmt.Sprint(len(replace), ".txt"))
		if err := os.WriteFile(replace[path], code, 0o644); err != nil {
			return err
		}
	}

	content, err := json.Marshal(map[string]map[string]string{"Replace": replace})
	if err != nil {
		return err
	}
	return os.WriteFile(overlay, content, 0o644)
}

// outsideTheLibrary are the names of the folders whose code no service runs.
var outsideTheLibrary = []string{"cmd", "examples", "persistencetest", "testdata", "testing"}

// librarySources returns the Go files of the module in root, without tests.
func librarySources(root string) (paths []string, err error) {
	err = filepath.WalkDir(root, func(path string, entry fs.DirEntry, err error) error {
		if err != nil || path == root {
			return err
		}

		if entry.IsDir() {
			_, noModule := os.Stat(filepath.Join(path, "go.mod"))
			if noModule == nil || slices.Contains(outsideTheLibrary, entry.Name()) {
				return filepath.SkipDir
			}
		} else if strings.HasSuffix(path, ".go") && !strings.HasSuffix(path, "_test.go") {
			paths = append(paths, path)
		}
		return nil
	})
	return paths, err
}
