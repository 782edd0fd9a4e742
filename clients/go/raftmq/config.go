package raftmq

import (
	"crypto/tls"
	"log/slog"
	"net"
	"os"
	"strings"
	"time"
)

// Config says how to reach a cluster. Only Addresses is required.
type Config struct {
	// Addresses lists nodes as "host:port". One is enough, and it may be that of a load balancer.
	Addresses []string
	// DisableDiscovery keeps the client to Addresses. Otherwise it also uses the nodes that the cluster advertises, if
	// it can reach them.
	DisableDiscovery bool

	// TLSFile is a PEM file from "raftmq certs client": a key, its certificate, and the certificate authorities. A
	// file without a key holds only authorities. It is read again for each new connection.
	TLSFile string
	// TLS is an alternative to TLSFile. Without either, the client uses plain text.
	TLS *tls.Config

	// User and Password, or else Token, log the client in. They need TLS. Without them, the client certificate
	// names the user.
	User     string
	Password Secret
	Token    Secret

	// CallTimeout limits a call, with all its retries, if its context has no deadline. The default is 30 seconds.
	CallTimeout time.Duration
	// Logger gets the errors of handlers and records, and those that the client recovers from. The default is
	// [slog.Default].
	Logger *slog.Logger
	// Tracing passes trace contexts from producers to handlers.
	Tracing Tracing
}

// ConfigFromEnv reads the variables that the raftmq command reads: RAFTMQ_BOOTSTRAP, RAFTMQ_TLS and, if that is set,
// RAFTMQ_USER with RAFTMQ_PASSWORD_FILE, or RAFTMQ_TOKEN_FILE, or RAFTMQ_TOKEN.
func ConfigFromEnv() Config {
	config := Config{
		Addresses: strings.Fields(strings.ReplaceAll(os.Getenv("RAFTMQ_BOOTSTRAP"), ",", " ")),
		TLSFile:   os.Getenv("RAFTMQ_TLS"),
	}
	if config.TLSFile == "" {
		return config // a local cluster must not be sent the credentials of another one
	}
	if config.User = os.Getenv("RAFTMQ_USER"); config.User != "" {
		if file := os.Getenv("RAFTMQ_PASSWORD_FILE"); file != "" {
			config.Password = SecretFile(file)
		}
	} else if file := os.Getenv("RAFTMQ_TOKEN_FILE"); file != "" {
		config.Token = SecretFile(file)
	} else if token := os.Getenv("RAFTMQ_TOKEN"); token != "" {
		config.Token = SecretValue(token)
	}
	return config
}

func (c *Config) validate() error {
	for _, address := range c.Addresses {
		if _, port, err := net.SplitHostPort(address); err != nil || port == "" || strings.Contains(address, "/") {
			return invalidArgument("Addresses", "%q is not of the form host:port", address)
		}
	}
	switch {
	case len(c.Addresses) == 0:
		return invalidArgument("Addresses", "at least one address is required (RAFTMQ_BOOTSTRAP in the environment)")
	case c.TLSFile != "" && c.TLS != nil:
		return invalidArgument("TLS", "cannot be combined with TLSFile")
	case (c.User == "") != (c.Password == nil):
		return invalidArgument("Password", "a user name and a password must be given together")
	case c.Token != nil && c.Password != nil:
		return invalidArgument("Token", "cannot be combined with a password")
	case (c.Token != nil || c.Password != nil) && c.TLSFile == "" && c.TLS == nil:
		return invalidArgument("TLSFile", "a password or token needs TLS, because it is never sent in plain text")
	case c.CallTimeout < 0:
		return invalidArgument("CallTimeout", "must not be negative")
	}
	return nil
}
