package fulcrum

import (
	"strings"
	"testing"
)

func TestASecretInPlaceOfAPathIsNotQuoted(t *testing.T) {
	for _, config := range []Config{
		{TokenFile: "fulcrum_root_" + strings.Repeat("a", 64)},
		{CAFile: "ca.pem", CertFile: "client.pem", KeyFile: "-----BEGIN PRIVATE KEY-----\naaaa"},
	} {
		_, err := New(config)
		if err == nil || strings.Contains(err.Error(), "aaaa") || !strings.Contains(err.Error(), "in place of a path") {
			t.Errorf("got %v", err)
		}
	}
}
