"""Sends a message with smtplib, as Python's documentation shows it."""

import smtplib
import ssl
import sys
from email.message import EmailMessage

host, port, security, certificate, mechanism, user, password, sender = sys.argv[1:]
context = ssl.create_default_context(cafile=certificate)

message = EmailMessage()
message["From"] = sender
message["To"] = "bob@example.com"
message["Subject"] = "login"
message.set_content("Hello")

if security == "tls":
    server = smtplib.SMTP_SSL(host, int(port), context=context)
else:
    server = smtplib.SMTP(host, int(port))
with server:
    if security == "starttls":
        server.starttls(context=context)
    if mechanism == "LOGIN":
        server.user, server.password = user, password
        server.ehlo()
        server.auth("LOGIN", server.auth_login)
    else:
        # smtplib picks the mechanism, and prefers PLAIN to LOGIN.
        server.login(user, password)
    server.send_message(message)
