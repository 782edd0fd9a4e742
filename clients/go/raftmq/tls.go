package raftmq

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"net"
	"strings"
	"sync/atomic"

	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/credentials/insecure"
)

func transportCredentials(config *Config) (credentials.TransportCredentials, error) {
	if config.TLS != nil {
		return credentials.NewTLS(config.TLS), nil
	}
	if config.TLSFile == "" {
		return insecure.NewCredentials(), nil
	}
	first, err := readTLSFile(config.TLSFile)
	if err != nil {
		return nil, invalidArgument("TLSFile", "%s cannot be used: %v", config.TLSFile, err)
	}
	reloading := &reloadingTLS{TransportCredentials: credentials.NewTLS(first), path: config.TLSFile}
	reloading.latest.Store(first)
	return reloading, nil
}

// reloadingTLS reads its file for each handshake, so that a renewed certificate needs no restart.
type reloadingTLS struct {
	credentials.TransportCredentials
	path   string
	latest atomic.Pointer[tls.Config]
}

func (r *reloadingTLS) ClientHandshake(ctx context.Context, authority string, conn net.Conn) (net.Conn, credentials.AuthInfo, error) {
	if config, err := readTLSFile(r.path); err == nil { // otherwise the file is being replaced
		r.latest.Store(config)
	}
	return credentials.NewTLS(r.latest.Load()).ClientHandshake(ctx, authority, conn)
}

func (r *reloadingTLS) Clone() credentials.TransportCredentials { return r }

func readTLSFile(path string) (*tls.Config, error) {
	text, err := readText(path)
	if err != nil {
		return nil, err
	}
	data, authorities := []byte(text), x509.NewCertPool()
	if !authorities.AppendCertsFromPEM(data) {
		return nil, errors.New("it holds no certificate in PEM form")
	}
	if !strings.Contains(text, "PRIVATE KEY-----") {
		return &tls.Config{RootCAs: authorities}, nil
	}
	// All certificates are sent, so that a node finds the intermediate ones among them.
	own, err := tls.X509KeyPair(data, data)
	return &tls.Config{RootCAs: authorities, Certificates: []tls.Certificate{own}}, err
}
