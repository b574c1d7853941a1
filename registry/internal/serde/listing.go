package serde

import (
	"context"
	"errors"
	"slices"

	"github.com/twmb/franz-go/pkg/sr"
)

// This file reads the registry's list of schemas. That only saves requests, because a registry may lack or deny the list.
// Karapace ignores its prefix and its pages, and leaves out soft-deleted versions if it is asked for them.

const (
	pageSize = 1000 // the most that Confluent's registry sends by default
	// maxListingTime leaves those who share a listing no reason to start their own; see maxSharedWait.
	maxListingTime = requestTimeout / 2
	maxPages       = 100
)

var errLongList = errors.New("the list of schemas is too long")

// list passes on the versions of the subjects with a prefix, and maybe others, until each returns false.
func (r *Registry) list(prefix string, each func(sr.SubjectSchema) bool) error {
	isList := func(page []sr.SubjectSchema) bool { return page != nil }
	var previous version // the first of the previous page
	offset := 0

	ctx, cancel := context.WithTimeout(context.Background(), maxListingTime)
	defer cancel()

	for range maxPages {
		page, err := request("listing schemas", isList, func(context.Context) ([]sr.SubjectSchema, error) {
			return r.client.AllSchemas(sr.WithParams(ctx, sr.SubjectPrefix(prefix), sr.ShowDeleted, sr.Offset(offset), sr.Limit(pageSize)))
		})
		if err != nil || len(page) == 0 { // a short page need not be the last, because a registry can have a lower limit
			return err
		}

		first := version{page[0].Subject, page[0].Version}
		if first == previous { // the registry has no pages
			return nil
		}
		for _, schema := range page {
			if !each(schema) {
				return nil
			}
		}
		if len(page) > pageSize { // likewise
			return nil
		}

		previous = first
		offset += len(page)
	}
	return errLongList
}

// highestID returns the highest ID in all contexts that the client can see.
func (r *Registry) highestID() (highest int, _ error) {
	raise := func(schema sr.SubjectSchema) bool {
		highest = max(highest, schema.ID)
		return true
	}

	const allContexts = ":*:"
	err := r.list(allContexts, raise)
	if err == nil && highest == 0 { // a registry without contexts takes that prefix literally
		err = r.list("", raise)
	}
	return highest, err
}

// listVersions returns versions of the subject that sample was fetched from, by their numbers. It returns none if the list has
// the sample in another form, because a codec could then choose another version than it would without the list.
func (r *Registry) listVersions(sample sr.SubjectSchema) map[int]sr.SubjectSchema {
	versions := make(map[int]sr.SubjectSchema)
	_ = r.list(sample.Subject, func(schema sr.SubjectSchema) bool { // the versions that are missing after an error are fetched singly
		isWanted := schema.Subject == sample.Subject
		if isWanted {
			versions[schema.Version] = schema
		}
		return isWanted || len(versions) == 0
	})

	if listed, found := versions[sample.Version]; found && !isSameVersion(listed, sample) {
		return nil
	}
	return versions
}

func isSameVersion(a, b sr.SubjectSchema) bool {
	return a.ID == b.ID && a.Type == b.Type && a.Schema.Schema == b.Schema.Schema && slices.Equal(a.References, b.References)
}
