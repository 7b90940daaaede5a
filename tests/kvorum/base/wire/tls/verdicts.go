// Prints, for each JSON line of files, why crypto/tls rejects the certificate as a server's and as a client's.
package main

import (
	"crypto/tls"
	"crypto/x509"
	"encoding/json"
	"io"
	"net"
	"os"
)

type files struct{ Certificate, Key, Ca, Host string }

func verdict(f files, asServer bool) error {
	pair, err := tls.LoadX509KeyPair(f.Certificate, f.Key)
	if err != nil {
		return err
	}
	bundle, err := os.ReadFile(f.Ca)
	if err != nil {
		return err
	}
	pool := x509.NewCertPool()
	pool.AppendCertsFromPEM(bundle)
	server := &tls.Config{Certificates: []tls.Certificate{pair}, ClientCAs: pool}
	client := &tls.Config{Certificates: server.Certificates, RootCAs: pool, ServerName: f.Host}
	if !asServer {
		server.ClientAuth, client.InsecureSkipVerify = tls.RequireAndVerifyClientCert, true
	}
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		panic(err)
	}
	defer listener.Close()
	accepted := make(chan error, 1)
	go func() {
		connection, err := listener.Accept()
		if err == nil {
			defer connection.Close()
			err = tls.Server(connection, server).Handshake()
		}
		accepted <- err
	}()
	connection, err := tls.Dial("tcp", listener.Addr().String(), client)
	if err != nil {
		return err
	}
	defer connection.Close()
	return <-accepted
}

func main() {
	for input := json.NewDecoder(os.Stdin); ; {
		var f files
		if err := input.Decode(&f); err == io.EOF {
			return
		} else if err != nil {
			panic(err)
		}
		var texts [2]string
		for i := range texts {
			if err := verdict(f, i == 0); err != nil {
				texts[i] = err.Error()
			}
		}
		json.NewEncoder(os.Stdout).Encode(texts)
	}
}
