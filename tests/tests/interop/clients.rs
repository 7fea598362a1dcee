//! Common SMTP client programs and libraries, invoked as their users would.

use std::fs;
use std::path::PathBuf;
use std::process::{Command, Output};

use anyhow::{Context, Result, bail};
use harness::clients::{fetch, folder};
use harness::process::node::program;
use lettre::address::Envelope;
use lettre::transport::smtp::authentication::{Credentials, Mechanism};
use lettre::transport::smtp::client::{Certificate, CertificateStore, Tls, TlsParameters};
use lettre::{SmtpTransport, Transport};

use super::relay::{ADDRESS, Account, PORTS, RELAY_HOSTNAME, Relay};

/// The recipient of every client's message.
pub const RECIPIENT: &str = "bob@example.com";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Client {
    Swaks,
    Curl,
    Msmtp,
    Postroad,
    Smtplib,
    Nodemailer,
    JakartaMail,
    /// `net/smtp` of Go.
    Go,
    Lettre,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Security {
    StartTls,
    Tls,
    /// No TLS.
    Clear,
}

impl Client {
    pub const ALL: [Client; 9] = [
        Client::Swaks,
        Client::Curl,
        Client::Msmtp,
        Client::Postroad,
        Client::Smtplib,
        Client::Nodemailer,
        Client::JakartaMail,
        Client::Go,
        Client::Lettre,
    ];

    /// Returns the SASL mechanisms that both this client and the relay support.
    pub fn mechanisms(self) -> &'static [&'static str] {
        match self {
            Client::Msmtp => &["SCRAM-SHA-256", "PLAIN", "LOGIN"],
            Client::Postroad => &["SCRAM-SHA-256"],
            Client::Go => &["PLAIN"],
            _ => &["PLAIN", "LOGIN"],
        }
    }

    pub fn supports(self, security: Security) -> bool {
        match self {
            Client::Postroad => security == Security::StartTls,
            // Go refuses to send a password in cleartext, except to localhost.
            Client::Go => security != Security::Clear,
            _ => true,
        }
    }

    /// Returns the client's directory in `tests/clients`, if its library must be fetched.
    fn language(self) -> Option<&'static str> {
        match self {
            Client::Nodemailer => Some("node"),
            Client::JakartaMail => Some("java"),
            Client::Go => Some("go"),
            _ => None,
        }
    }

    /// Returns `false` if the client's language is skipped.
    pub fn is_available(self) -> Result<bool> {
        match self.language() {
            Some(language) => Ok(fetch(language)?.is_some()),
            None => Ok(true),
        }
    }

    /// Sends a message. Returns whether it was accepted, and the client's output.
    pub fn send(
        self,
        relay: &Relay,
        security: Security,
        mechanism: &str,
        account: &Account,
    ) -> Result<(bool, String)> {
        if self == Client::Lettre {
            return send_with_lettre(relay, security, mechanism, account);
        }
        let mut command = self.command(relay, security, mechanism, account)?;
        let output = command.output();
        let Output {
            status,
            stdout,
            stderr,
        } = output.with_context(|| format!("{self:?}: tests/run installs it"))?;
        let text = [stdout, stderr].concat();
        Ok((
            status.success(),
            String::from_utf8_lossy(&text).into_owned(),
        ))
    }

    fn command(
        self,
        relay: &Relay,
        security: Security,
        mechanism: &str,
        account: &Account,
    ) -> Result<Command> {
        let Account {
            username,
            password,
            sender,
        } = account;
        let certificate = relay.certificate();
        let certificate = certificate.to_str().context("a name")?;
        let port = port(security).to_string();
        let server = format!("{RELAY_HOSTNAME}:{port}");
        let word = match security {
            Security::StartTls => "starttls",
            Security::Tls => "tls",
            Security::Clear => "clear",
        };
        // The arguments that every program in `tests/clients` takes.
        let arguments = [
            RELAY_HOSTNAME,
            &port,
            word,
            certificate,
            mechanism,
            username,
            password,
            sender,
        ];
        let file = relay.dir().join("message");
        fs::write(
            &file,
            format!("From: {sender}\r\nTo: {RECIPIENT}\r\nSubject: login\r\n\r\nHello\r\n"),
        )?;
        let message = || fs::File::open(&file);
        let mut command;
        match self {
            Client::Swaks => {
                command = relay.command("swaks");
                command
                    .args(["--server", &server, "--helo", "client.test"])
                    .args(["--auth", mechanism, "--auth-user", username])
                    .args(["--auth-password", password, "--tls-ca-path", certificate])
                    .args(["--tls-verify", "--from", sender, "--to", RECIPIENT])
                    .args(match security {
                        Security::StartTls => &["--tls"][..],
                        Security::Tls => &["--tls-on-connect"],
                        Security::Clear => &[],
                    });
            }
            Client::Curl => {
                command = relay.command("curl");
                let (scheme, required) = match security {
                    Security::StartTls => ("smtp", &["--ssl-reqd"][..]),
                    Security::Tls => ("smtps", &[][..]),
                    Security::Clear => ("smtp", &[][..]),
                };
                command
                    .args(["--silent", "--show-error", "--verbose"])
                    .args(required)
                    .args(["--cacert", certificate])
                    .args(["--url", &format!("{scheme}://{server}/client.test")])
                    .args(["--user", &format!("{username}:{password}")])
                    .args(["--login-options", &format!("AUTH={mechanism}")])
                    .args(["--mail-from", sender, "--mail-rcpt", RECIPIENT])
                    .args(["--upload-file", "-"])
                    .stdin(message()?);
            }
            Client::Msmtp => {
                command = relay.command("msmtp");
                command
                    .args([
                        &format!("--host={RELAY_HOSTNAME}"),
                        &format!("--port={port}"),
                    ])
                    .args(match security {
                        Security::StartTls => &["--tls=on"][..],
                        Security::Tls => &["--tls=on", "--tls-starttls=off"],
                        Security::Clear => &["--tls=off"],
                    })
                    .arg(format!("--tls-trust-file={certificate}"))
                    .arg(format!("--auth={}", mechanism.to_lowercase()))
                    .arg(format!("--user={username}"))
                    .arg(format!("--passwordeval=echo '{password}'"))
                    .args([&format!("--from={sender}"), RECIPIENT])
                    .stdin(message()?);
            }
            Client::Postroad => {
                command = relay.command(program()?);
                command
                    .args(["send", "--server", &server, "--user", username])
                    .args(["--tls-ca", certificate])
                    .args(["--from", sender, "--to", RECIPIENT])
                    .env("POSTROAD_PASSWORD", password);
            }
            Client::Smtplib => {
                command = relay.command("python3");
                command.arg(folder().join("python/send.py")).args(arguments);
            }
            Client::Nodemailer => {
                command = relay.command("node");
                command
                    .arg(self.library_dir()?.join("send.js"))
                    .args(arguments)
                    .env("NODE_EXTRA_CA_CERTS", certificate);
            }
            Client::JakartaMail => {
                let here = self.library_dir()?;
                command = relay.command("java");
                command
                    // The JVM runs for only a second, so its optimizations cost more than they
                    // save.
                    .args(["-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC", "-cp"])
                    .arg(format!("{0}:{0}/libraries/*", here.display()))
                    .arg("Send")
                    .args(arguments);
            }
            Client::Go => {
                command = relay.command(self.library_dir()?.join("send"));
                command.args(arguments);
            }
            Client::Lettre => bail!("lettre is a part of this process"),
        }
        Ok(command)
    }

    fn library_dir(self) -> Result<PathBuf> {
        let language = self.language().context("it is fetched")?;
        fetch(language)?.context("its language is left out")
    }
}

fn port(security: Security) -> u16 {
    let [starttls, tls, clear] = PORTS;
    match security {
        Security::StartTls => starttls,
        Security::Tls => tls,
        Security::Clear => clear,
    }
}

fn send_with_lettre(
    relay: &Relay,
    security: Security,
    mechanism: &str,
    account: &Account,
) -> Result<(bool, String)> {
    let certificate = Certificate::from_pem(&fs::read(relay.certificate())?)?;
    let tls = TlsParameters::builder(RELAY_HOSTNAME.to_owned())
        .certificate_store(CertificateStore::None)
        .add_root_certificate(certificate)
        .build()?;
    let login = Credentials::new(account.username.clone(), account.password.clone());
    // This process cannot resolve the relay's name, so connect by address.
    let transport = SmtpTransport::builder_dangerous(ADDRESS)
        .port(port(security))
        .tls(match security {
            Security::StartTls => Tls::Required(tls),
            Security::Tls => Tls::Wrapper(tls),
            Security::Clear => Tls::None,
        })
        .authentication(vec![match mechanism {
            "LOGIN" => Mechanism::Login,
            _ => Mechanism::Plain,
        }])
        .credentials(login)
        .build();
    let envelope = Envelope::new(Some(account.sender.parse()?), vec![RECIPIENT.parse()?])?;
    let message = format!(
        "From: {}\r\nTo: {RECIPIENT}\r\nSubject: login\r\n\r\nHello\r\n",
        account.sender
    );
    let sent = relay.enter(|| transport.send_raw(&envelope, message.as_bytes()))?;
    Ok(match sent {
        Ok(reply) => (true, format!("{reply:?}")),
        Err(error) => (false, error.to_string()),
    })
}
