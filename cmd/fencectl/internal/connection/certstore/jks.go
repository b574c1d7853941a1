package certstore

import (
	"bytes"
	"crypto/sha1"
	"crypto/tls"
	"errors"
	"fmt"
	"slices"
	"unicode"

	"github.com/pavlo-v-chernykh/keystore-go/v4"
)

// loadJKS skips the integrity check if there is no password, as Java does.
func loadJKS(data []byte, password string) (keystore.KeyStore, error) {
	store := keystore.New(keystore.WithOrderedAliases(), keystore.WithCaseExactAliases())
	encoded, err := jksPassword(password)
	if err != nil {
		return store, err
	}

	reader := bytes.NewReader(data)
	switch err := store.Load(reader, encoded); {
	case err == nil:
		return store, nil
	case err.Error() != "got invalid digest": // Load checks the digest after it has read all entries
		return store, fmt.Errorf("the JKS store is damaged: %w", err)
	case password != "":
		return store, ErrStorePassword
	}

	// Load keeps no entry unless the digest matches.
	entries := data[:len(data)-reader.Len()-sha1.Size]
	return store, store.Load(bytes.NewReader(withEmptyPasswordDigest(entries)), nil)
}

// withEmptyPasswordDigest returns a JKS store with the given entries, whose password is empty.
func withEmptyPasswordDigest(entries []byte) []byte {
	const salt = "Mighty Aphrodite" // fixed by the format
	digest := sha1.Sum(slices.Concat([]byte(salt), entries))
	return slices.Concat(entries, digest[:])
}

// jksPassword encodes a password for package keystore, which takes each byte for one character.
func jksPassword(password string) (encoded []byte, err error) {
	for _, r := range password {
		if r > unicode.MaxLatin1 {
			return nil, errors.New("JKS passwords with characters outside ISO 8859-1 are not supported; change the password with keytool")
		}
		encoded = append(encoded, byte(r))
	}
	return encoded, nil
}

// trustedInJKS returns the certificates that Java trusts: the trusted entries, and each key's own certificate.
func trustedInJKS(data []byte, password string) (encoded [][]byte, err error) {
	store, err := loadJKS(data, password)
	if err != nil {
		return nil, err
	}
	for _, alias := range store.Aliases() {
		if entry, err := store.GetTrustedCertificateEntry(alias); err == nil {
			encoded = append(encoded, entry.Certificate.Content)
		} else if chain, _ := store.GetPrivateKeyEntryCertificateChain(alias); len(chain) > 0 {
			encoded = append(encoded, chain[0].Content)
		}
	}
	return encoded, nil
}

func identitiesInJKS(data []byte, storePassword, keyPassword string) (identities []tls.Certificate, err error) {
	store, err := loadJKS(data, storePassword)
	if err != nil {
		return nil, err
	}
	password, err := jksPassword(keyPassword)
	if err != nil {
		return nil, err
	}
	for _, alias := range store.Aliases() {
		if !store.IsPrivateKeyEntry(alias) {
			continue
		}
		identity, err := identityInJKS(store, alias, password)
		if err != nil {
			return nil, fmt.Errorf("alias %q: %w", alias, err)
		}
		identities = append(identities, identity)
	}
	if len(identities) == 0 {
		return nil, errors.New("the JKS store has no private key")
	}
	return identities, nil
}

func identityInJKS(store keystore.KeyStore, alias string, password []byte) (tls.Certificate, error) {
	entry, err := store.GetPrivateKeyEntry(alias, password)
	if err != nil {
		return tls.Certificate{}, ErrKeyPassword
	}
	key, err := parseKey(entry.PrivateKey)
	if err != nil {
		return tls.Certificate{}, err
	}
	var chain [][]byte
	for _, c := range entry.CertificateChain {
		chain = append(chain, c.Content)
	}
	return newIdentity(key, chain)
}
