package raftmq

import (
	"context"
	"encoding/base64"
	"errors"
	"os"
	"strings"
	"sync/atomic"

	"golang.org/x/text/encoding/unicode"
	"golang.org/x/text/transform"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
)

// Secret returns the current password or token. The client calls it again when a node rejects the last one.
type Secret func(context.Context) (string, error)

// SecretValue returns a Secret that never changes.
func SecretValue(value string) Secret {
	return func(context.Context) (string, error) { return value, nil }
}

// SecretFile returns a Secret that reads the first line of a file.
func SecretFile(path string) Secret {
	return func(context.Context) (string, error) {
		text, err := readText(path)
		line, _, _ := strings.Cut(text, "\n")
		return line, err
	}
}

// readText reads a file as editors and shells save it: in UTF-8 or UTF-16, with any byte order mark and line ending.
func readText(path string) (string, error) {
	data, err := os.ReadFile(path)
	if err == nil {
		data, _, err = transform.Bytes(unicode.BOMOverride(transform.Nop), data)
	}
	return strings.NewReplacer("\r\n", "\n", "\r", "\n").Replace(string(data)), err
}

// login caches the authorization metadata of a client's calls.
type login struct {
	user          string
	secret        Secret
	authorization atomic.Pointer[string] // nil until the secret is read, and after a node has rejected it
	reading       chan struct{}          // held while the secret is read, so that concurrent calls share the result
	wasAccepted   atomic.Bool
}

// authorize adds the credentials to ctx. Call reject if a node refuses them.
func (l *login) authorize(ctx context.Context) (_ context.Context, reject func(), _ *Error) {
	if l.secret == nil {
		return ctx, func() {}, nil
	}
	authorization, err := l.current(ctx)
	if err != nil {
		message := "the password or token cannot be read: " + err.Error()
		return nil, nil, &Error{Reason: ErrUnauthenticated, Code: codes.Unauthenticated, Outcome: NotApplied, Message: message, cause: err}
	}
	reject = func() { l.authorization.CompareAndSwap(authorization, nil) }
	return metadata.AppendToOutgoingContext(ctx, "authorization", *authorization), reject, nil
}

func (l *login) current(ctx context.Context) (*string, error) {
	select {
	case l.reading <- struct{}{}:
		defer func() { <-l.reading }()
	case <-ctx.Done():
		return nil, ctx.Err()
	}
	if cached := l.authorization.Load(); cached != nil {
		return cached, nil
	}
	secret, err := l.secret(ctx)
	authorization := "Bearer " + secret
	switch {
	case err != nil:
		return nil, err
	case secret == "":
		return nil, errors.New("it is empty")
	case l.user != "":
		authorization = "Basic " + base64.StdEncoding.EncodeToString([]byte(l.user+":"+secret))
	case strings.ContainsFunc(secret, func(r rune) bool { return r < ' ' || r > '~' }):
		return nil, errors.New("a token has only printable ASCII characters")
	}
	l.authorization.Store(&authorization)
	return &authorization, nil
}
