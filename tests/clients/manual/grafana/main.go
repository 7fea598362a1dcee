// Builds a dialer for Grafana's mail library from its settings, as Grafana does.
package main

import (
	"log"
	"net"
	"os"
	"strconv"
	"strings"

	"gopkg.in/mail.v2"
)

func main() {
	file, err := os.ReadFile("settings.ini")
	if err != nil {
		log.Fatal(err)
	}
	settings := map[string]string{}
	for _, line := range strings.Split(string(file), "\n") {
		if name, value, found := strings.Cut(line, " = "); found {
			settings[name] = strings.Trim(value, `"`)
		}
	}
	host, port, err := net.SplitHostPort(settings["host"])
	if err != nil {
		log.Fatal(err)
	}
	number, err := strconv.Atoi(port)
	if err != nil {
		log.Fatal(err)
	}
	dialer := mail.NewDialer(host, number, settings["user"], settings["password"])
	if settings["startTLS_policy"] == "MandatoryStartTLS" {
		dialer.StartTLSPolicy = mail.MandatoryStartTLS
	}
	message := mail.NewMessage()
	message.SetHeader("From", settings["from_address"])
	message.SetHeader("To", "bob@example.com")
	message.SetHeader("Subject", "settings")
	message.SetBody("text/plain", "Hello")
	if err := dialer.DialAndSend(message); err != nil {
		log.Fatal(err)
	}
}
