package engine

import (
	"sync"

	"github.com/kafkafence/persistence/internal/kafka/placement"
)

// queryRegistry is the registry of the partitions for which a flow answers queries in this process.
type queryRegistry struct {
	mu             sync.Mutex
	drivers        map[*driver]bool
	modules        map[*placement.Locator][]*driver // the result of byModule; nil after drivers has changed
	modulesByGroup map[string]int                   // number of modules in Flow.Run, by consumer group
	peak           int                              // highest len(modulesByGroup) since it was last 0; a stopped group's keys are served elsewhere
}

// addGroup registers a running module of a consumer group until remove is called.
func (s *queryRegistry) addGroup(name string) (remove func()) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.modulesByGroup == nil {
		s.modulesByGroup = make(map[string]int)
	}
	s.modulesByGroup[name]++
	s.peak = max(s.peak, len(s.modulesByGroup))

	return func() {
		s.mu.Lock()
		defer s.mu.Unlock()
		s.modulesByGroup[name]--
		if s.modulesByGroup[name] == 0 {
			delete(s.modulesByGroup, name)
		}
		if len(s.modulesByGroup) == 0 {
			s.peak = 0
		}
	}
}

// peakGroups returns the number of consumer groups that may each have a state for a key.
func (s *queryRegistry) peakGroups() int {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.peak
}

func (s *queryRegistry) all() (all []*driver) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for d := range s.drivers {
		all = append(all, d)
	}
	return all
}

// byModule groups the partitions by their module's Placement. The caller must not modify the result.
func (s *queryRegistry) byModule() map[*placement.Locator][]*driver {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.modules == nil {
		s.modules = make(map[*placement.Locator][]*driver)
		for d := range s.drivers {
			s.modules[d.placement] = append(s.modules[d.placement], d)
		}
	}
	return s.modules
}

// serve makes a recovered partition available to queries until remove is called.
func (s *queryRegistry) serve(d *driver) (remove func()) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.drivers == nil {
		s.drivers = make(map[*driver]bool)
	}
	s.drivers[d] = true
	s.modules = nil

	return func() {
		s.mu.Lock()
		delete(s.drivers, d)
		s.modules = nil
		s.mu.Unlock()
		d.runner.Do(d.scheduler.Queries.Close) // for the callers that have found the driver already
	}
}
