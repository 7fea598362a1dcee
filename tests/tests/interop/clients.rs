//! Common SMTP client programs and libraries, invoked as their users would.

use std::fs;
use std::path::PathBuf;
use std::process::{Command, Output};

use anyhow::{Context, Result, bail};
use harness::clients::{fetch_client_libraries, mail_client_sources_dir};
use harness::program::program;
use lettre::address::Envelope;
use lettre::transport::smtp::authentication::{Credentials, Mechanism};
use lettre::transport::smtp::client::{Certificate, CertificateStore, Tls, TlsParameters};
use lettre::{SmtpTransport, Transport};

use super::relay::{
    AccountCredentials, NamespacedRelay, RELAY_HOSTNAME, RELAY_IP, SUBMISSION_PORTS,
};

/// The recipient of every client's message.
pub const RECIPIENT: &str = "bob@example.com";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SmtpClientKind {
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
pub enum TlsMode {
    StartTls,
    Tls,
    /// No TLS.
    Clear,
}

impl SmtpClientKind {
    pub const ALL: [SmtpClientKind; 9] = [
        SmtpClientKind::Swaks,
        SmtpClientKind::Curl,
        SmtpClientKind::Msmtp,
        SmtpClientKind::Postroad,
        SmtpClientKind::Smtplib,
        SmtpClientKind::Nodemailer,
        SmtpClientKind::JakartaMail,
        SmtpClientKind::Go,
        SmtpClientKind::Lettre,
    ];

    /// Returns the SASL mechanisms that both this client and the relay support.
    pub fn sasl_mechanisms(self) -> &'static [&'static str] {
        match self {
            SmtpClientKind::Msmtp => &["SCRAM-SHA-256", "PLAIN", "LOGIN"],
            SmtpClientKind::Postroad => &["SCRAM-SHA-256"],
            SmtpClientKind::Go => &["PLAIN"],
            _ => &["PLAIN", "LOGIN"],
        }
    }

    pub fn supports(self, security: TlsMode) -> bool {
        match self {
            SmtpClientKind::Postroad => security == TlsMode::StartTls,
            // Go refuses to send a password in cleartext, except to localhost.
            SmtpClientKind::Go => security != TlsMode::Clear,
            _ => true,
        }
    }

    /// Returns the client's directory in `tests/clients`, if its library must be fetched.
    fn library_language(self) -> Option<&'static str> {
        match self {
            SmtpClientKind::Nodemailer => Some("node"),
            SmtpClientKind::JakartaMail => Some("java"),
            SmtpClientKind::Go => Some("go"),
            _ => None,
        }
    }

    /// Returns `false` if the client's language is skipped.
    pub fn is_available(self) -> Result<bool> {
        match self.library_language() {
            Some(language) => Ok(fetch_client_libraries(language)?.is_some()),
            None => Ok(true),
        }
    }

    /// Sends a message. Returns whether it was accepted, and the client's output.
    pub fn send(
        self,
        relay: &NamespacedRelay,
        security: TlsMode,
        mechanism: &str,
        account: &AccountCredentials,
    ) -> Result<(bool, String)> {
        if self == SmtpClientKind::Lettre {
            return send_with_lettre(relay, security, mechanism, account);
        }
        let mut command = self.send_command(relay, security, mechanism, account)?;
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

    fn send_command(
        self,
        relay: &NamespacedRelay,
        security: TlsMode,
        mechanism: &str,
        account: &AccountCredentials,
    ) -> Result<Command> {
        let AccountCredentials {
            username,
            password,
            sender,
        } = account;
        let certificate = relay.certificate_path();
        let certificate = certificate.to_str().context("a name")?;
        let port = port_for_tls_mode(security).to_string();
        let server = format!("{RELAY_HOSTNAME}:{port}");
        let word = match security {
            TlsMode::StartTls => "starttls",
            TlsMode::Tls => "tls",
            TlsMode::Clear => "clear",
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
            SmtpClientKind::Swaks => {
                command = relay.command_in_network("swaks");
                command
                    .args(["--server", &server, "--helo", "client.test"])
                    .args(["--auth", mechanism, "--auth-user", username])
                    .args(["--auth-password", password, "--tls-ca-path", certificate])
                    .args(["--tls-verify", "--from", sender, "--to", RECIPIENT])
                    .args(match security {
                        TlsMode::StartTls => &["--tls"][..],
                        TlsMode::Tls => &["--tls-on-connect"],
                        TlsMode::Clear => &[],
                    });
            }
            SmtpClientKind::Curl => {
                command = relay.command_in_network("curl");
                let (scheme, required) = match security {
                    TlsMode::StartTls => ("smtp", &["--ssl-reqd"][..]),
                    TlsMode::Tls => ("smtps", &[][..]),
                    TlsMode::Clear => ("smtp", &[][..]),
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
            SmtpClientKind::Msmtp => {
                command = relay.command_in_network("msmtp");
                command
                    .args([
                        &format!("--host={RELAY_HOSTNAME}"),
                        &format!("--port={port}"),
                    ])
                    .args(match security {
                        TlsMode::StartTls => &["--tls=on"][..],
                        TlsMode::Tls => &["--tls=on", "--tls-starttls=off"],
                        TlsMode::Clear => &["--tls=off"],
                    })
                    .arg(format!("--tls-trust-file={certificate}"))
                    .arg(format!("--auth={}", mechanism.to_lowercase()))
                    .arg(format!("--user={username}"))
                    .arg(format!("--passwordeval=echo '{password}'"))
                    .args([&format!("--from={sender}"), RECIPIENT])
                    .stdin(message()?);
            }
            SmtpClientKind::Postroad => {
                command = relay.command_in_network(program()?);
                command
                    .args(["send", "--server", &server, "--user", username])
                    .args(["--tls-ca", certificate])
                    .args(["--from", sender, "--to", RECIPIENT])
                    .env("POSTROAD_PASSWORD", password);
            }
            SmtpClientKind::Smtplib => {
                command = relay.command_in_network("python3");
                command
                    .arg(mail_client_sources_dir().join("python/send.py"))
                    .args(arguments);
            }
            SmtpClientKind::Nodemailer => {
                command = relay.command_in_network("node");
                command
                    .arg(self.library_dir()?.join("send.js"))
                    .args(arguments)
                    .env("NODE_EXTRA_CA_CERTS", certificate);
            }
            SmtpClientKind::JakartaMail => {
                let here = self.library_dir()?;
                command = relay.command_in_network("java");
                command
                    // The JVM runs for only a second, so its optimizations cost more than they
                    // save.
                    .args(["-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC", "-cp"])
                    .arg(format!("{0}:{0}/libraries/*", here.display()))
                    .arg("Send")
                    .args(arguments);
            }
            SmtpClientKind::Go => {
                command = relay.command_in_network(self.library_dir()?.join("send"));
                command.args(arguments);
            }
            SmtpClientKind::Lettre => bail!("lettre is a part of this process"),
        }
        Ok(command)
    }

    fn library_dir(self) -> Result<PathBuf> {
        let language = self.library_language().context("it is fetched")?;
        fetch_client_libraries(language)?.context("its language is left out")
    }
}

fn port_for_tls_mode(security: TlsMode) -> u16 {
    let [starttls, tls, clear] = SUBMISSION_PORTS;
    match security {
        TlsMode::StartTls => starttls,
        TlsMode::Tls => tls,
        TlsMode::Clear => clear,
    }
}

fn send_with_lettre(
    relay: &NamespacedRelay,
    security: TlsMode,
    mechanism: &str,
    account: &AccountCredentials,
) -> Result<(bool, String)> {
    let certificate = Certificate::from_pem(&fs::read(relay.certificate_path())?)?;
    let tls = TlsParameters::builder(RELAY_HOSTNAME.to_owned())
        .certificate_store(CertificateStore::None)
        .add_root_certificate(certificate)
        .build()?;
    let login = Credentials::new(account.username.clone(), account.password.clone());
    // This process cannot resolve the relay's name, so connect by address.
    let transport = SmtpTransport::builder_dangerous(RELAY_IP)
        .port(port_for_tls_mode(security))
        .tls(match security {
            TlsMode::StartTls => Tls::Required(tls),
            TlsMode::Tls => Tls::Wrapper(tls),
            TlsMode::Clear => Tls::None,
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
    let sent = relay.run_in_network(|| transport.send_raw(&envelope, message.as_bytes()))?;
    Ok(match sent {
        Ok(reply) => (true, format!("{reply:?}")),
        Err(error) => (false, error.to_string()),
    })
}
