// Sends a message with net/smtp. PLAIN is the only mechanism that both it and the relay support.
package main

import (
	"crypto/tls"
	"crypto/x509"
	"fmt"
	"net"
	"net/smtp"
	"os"
)

func main() {
	if err := send(os.Args[1:]); err != nil {
		fmt.Fprintln(os.Stderr, err)
		os.Exit(1)
	}
}

func send(args []string) error {
	if len(args) != 8 {
		return fmt.Errorf("usage: send HOST PORT clear|starttls|tls CERTIFICATE MECHANISM USER PASSWORD SENDER")
	}
	host, port, security, file := args[0], args[1], args[2], args[3]
	user, password, sender := args[5], args[6], args[7]
	certificate, err := os.ReadFile(file)
	if err != nil {
		return err
	}
	roots := x509.NewCertPool()
	roots.AppendCertsFromPEM(certificate)
	config := &tls.Config{RootCAs: roots, ServerName: host}

	address := net.JoinHostPort(host, port)
	var connection net.Conn
	if security == "tls" {
		connection, err = tls.Dial("tcp", address, config)
	} else {
		connection, err = net.Dial("tcp", address)
	}
	if err != nil {
		return err
	}
	client, err := smtp.NewClient(connection, host)
	if err != nil {
		return err
	}
	defer client.Close()
	if security == "starttls" {
		if err := client.StartTLS(config); err != nil {
			return err
		}
	}
	if err := client.Auth(smtp.PlainAuth("", user, password, host)); err != nil {
		return err
	}
	if err := client.Mail(sender); err != nil {
		return err
	}
	if err := client.Rcpt("bob@example.com"); err != nil {
		return err
	}
	data, err := client.Data()
	if err != nil {
		return err
	}
	if _, err := fmt.Fprintf(data, "From: %s\r\nTo: bob@example.com\r\nSubject: login\r\n\r\nHello\r\n", sender); err != nil {
		return err
	}
	if err := data.Close(); err != nil {
		return err
	}
	return client.Quit()
}
