//! Collects the inputs of `init` from flags or interactive prompts.

use std::io::{self, IsTerminal};
use std::net::IpAddr;

use clap::ValueEnum;
use config::validate_single_line;
use resource::{SmartHostProvider, parse_dns_label, parse_domain, parse_hostname};
use sasl::Secret;
use settings::{Init, Provider};
use terminal::Failure;

use crate::password;

const SUBMISSION_PORT: u16 = 587;
/// Providers per line, chosen so that the list fits in 80 columns.
const CHOICES_PER_LINE: usize = 5;

pub struct InitInputs {
    pub domain: String,
    pub hostname: String,
    /// The smart host to relay through, or `None` for direct delivery.
    pub smart_host: Option<SmartHost>,
    pub account: String,
}

pub struct SmartHost {
    pub host: String,
    pub port: u16,
    pub preset_and_default_server: Option<SmartHostProvider>,
    pub username: String,
    pub password: Secret,
}

pub fn collect_inputs(flags: &Init) -> Result<InitInputs, Failure> {
    let prompt = Prompt {
        is_interactive: io::stdin().is_terminal() && !flags.password_stdin,
    };
    let question = ("--domain", "Domain that your applications send from");
    let domain = prompt.ask(question, flags.domain.as_deref(), None, |text| {
        require_fully_qualified(parse_domain(text).map_err(Failure::usage)?, "example.org")
    })?;
    let question = ("--hostname", "Hostname of this relay");
    let default = format!("mail.{domain}");
    let given = flags.hostname.as_deref();
    let hostname = prompt.ask(question, given, Some(&default), |text| {
        let name = parse_hostname(text).map_err(Failure::usage)?;
        require_fully_qualified(name.unwrap_or_default(), &default)
    })?;
    let collect_smart_host = smart_host(flags, &prompt)?;
    let question = ("--account", "Account name for your first application");
    let account = prompt.ask(question, flags.account.as_deref(), Some("app"), |text| {
        parse_dns_label(text).map_err(Failure::usage)
    })?;
    Ok(InitInputs {
        domain,
        hostname,
        smart_host: collect_smart_host,
        account,
    })
}

/// Returns `name` if it is fully qualified. The name goes into public DNS records, where a single
/// label such as `localhost` is useless.
fn require_fully_qualified(name: String, example: &str) -> Result<String, Failure> {
    if name.contains('.') {
        Ok(name)
    } else {
        Err(Failure::usage(format!(
            "expected a fully qualified domain name, like {example}"
        )))
    }
}

fn choose_provider(flags: &Init, prompt: &Prompt) -> Result<Provider, Failure> {
    let implied = flags.smart_host.as_ref().map(|_| Provider::Other);
    if let Some(provider) = flags.provider.or(implied) {
        return Ok(provider);
    }
    let values = Provider::value_variants().iter();
    let values = values.filter_map(Provider::to_possible_value);
    let choices: Vec<String> = values.map(|value| value.get_name().to_owned()).collect();
    let names = choices.join(", ");
    if prompt.is_interactive {
        eprintln!(
            "Mail can be delivered directly (requires outbound port 25) or through a provider:"
        );
        for line in choices.chunks(CHOICES_PER_LINE) {
            eprintln!("  {}", line.join("  "));
        }
    }
    prompt.ask(
        ("--provider", "Delivery method (direct or a provider)"),
        None,
        Some("direct"),
        |text| {
            let provider = Provider::from_str(text, true);
            provider.map_err(|_| Failure::usage(format!("expected one of {names}")))
        },
    )
}

fn smart_host(flags: &Init, prompt: &Prompt) -> Result<Option<SmartHost>, Failure> {
    let provider = choose_provider(flags, prompt)?;
    if provider == Provider::Direct {
        let has_password = flags.password_file.is_some() || flags.password_stdin;
        if has_password || flags.username.is_some() || flags.smart_host.is_some() {
            return Err(Failure::usage(
                "smart host, username and password flags cannot be used with direct delivery; \
                 specify a provider with --provider, or omit those flags",
            ));
        }
        return Ok(None);
    }
    let (preset_and_default_server, default) = preset(provider);
    let question = ("--smart-host", "The provider's SMTP server, as HOST[:PORT]");
    let (host, port) = prompt.ask(question, flags.smart_host.as_deref(), default, parse_server)?;
    let question = ("--username", "Username at the provider");
    let default = default_username(provider);
    let username = prompt.ask(question, flags.username.as_deref(), default, |text| {
        validate_single_line(text)
            .map_err(|_| Failure::usage("invalid username: expected a single line of text"))
    })?;
    let password = if flags.password_stdin {
        password::from_stdin()?
    } else if let Some(file) = &flags.password_file {
        password::read_login_password(&username, Some(file))?
    } else {
        prompt.ask_password(&username)?
    };
    Ok(Some(SmartHost {
        host,
        port,
        preset_and_default_server,
        username,
        password,
    }))
}

/// Returns the provider's SMTP user name, if all its customers use the same one.
pub fn default_username(provider: Provider) -> Option<&'static str> {
    (provider == Provider::Sendgrid).then_some("apikey")
}

/// The provider's preset, and its server if all customers use the same one.
pub fn preset(provider: Provider) -> (Option<SmartHostProvider>, Option<&'static str>) {
    use SmartHostProvider as Preset;
    let (preset_and_default_server, server) = match provider {
        Provider::Direct | Provider::Other => return (None, None),
        // Amazon SES has a different server in each region, so there is no default.
        Provider::AmazonSes => return (Some(Preset::AmazonSES), None),
        Provider::ExchangeOnline => (Preset::ExchangeOnline, "smtp.office365.com"),
        Provider::Gmail => (Preset::Gmail, "smtp.gmail.com"),
        Provider::GoogleWorkspace => (Preset::GoogleWorkspace, "smtp.gmail.com"),
        Provider::GoogleWorkspaceRelay => (Preset::GoogleWorkspaceRelay, "smtp-relay.gmail.com"),
        Provider::Mailgun => (Preset::Mailgun, "smtp.mailgun.org"),
        Provider::Postmark => (Preset::Postmark, "smtp.postmarkapp.com"),
        Provider::Sendgrid => (Preset::SendGrid, "smtp.sendgrid.net"),
    };
    (Some(preset_and_default_server), Some(server))
}

/// Parses `HOST[:PORT]`. An IPv6 address needs brackets only before a port.
pub fn parse_server(text: &str) -> Result<(String, u16), Failure> {
    let invalid = || Failure::usage("expected HOST or HOST:PORT, like smtp.example.com:587");
    let parts = text.rsplit_once(':');
    let (host, port) = match parts.filter(|(host, _)| !host.contains(':') || host.ends_with(']')) {
        Some((host, port)) => (host, port.parse::<u16>().map_err(|_| invalid())?),
        None => (text, SUBMISSION_PORT),
    };
    let host = host.trim_matches(['[', ']']);
    let is_host = host.parse::<IpAddr>().is_ok() || matches!(parse_hostname(host), Ok(Some(_)));
    if !is_host || port == 0 {
        return Err(invalid());
    }
    Ok((host.to_owned(), port))
}

struct Prompt {
    is_interactive: bool,
}

impl Prompt {
    /// Returns the flag's value if given. Otherwise prompts until the input is valid or, without a
    /// terminal, uses the default.
    fn ask<T>(
        &self,
        (flag, question): (&str, &str),
        given: Option<&str>,
        default: Option<&str>,
        parse: impl Fn(&str) -> Result<T, Failure>,
    ) -> Result<T, Failure> {
        if given.is_some() || !self.is_interactive {
            let missing =
                || Failure::usage(format!("{flag} is required when not running interactively"));
            let text = given.or(default).ok_or_else(missing)?;
            return parse(text.trim()).map_err(|error| Failure::usage(format!("{flag}: {error}")));
        }
        let hint = default.map(|text| format!(" [{text}]")).unwrap_or_default();
        loop {
            eprint!("{question}{hint}: ");
            let mut line = String::new();
            if io::stdin().read_line(&mut line).map_err(Failure::failed)? == 0 {
                eprint!("\n");
                return Err(Failure::failed("cancelled; nothing was written"));
            }
            let typed = Some(line.trim()).filter(|text| !text.is_empty());
            match typed.or(default).map(&parse) {
                Some(Ok(value)) => return Ok(value),
                Some(Err(error)) => eprintln!("{error}"),
                None => eprintln!("a value is required; press Ctrl-C to cancel"),
            }
        }
    }

    fn ask_password(&self, username: &str) -> Result<Secret, Failure> {
        if !self.is_interactive {
            return Err(Failure::usage(
                "--password-file or --password-stdin is required when not running interactively",
            ));
        }
        loop {
            let typed = password::from_terminal(username).map_err(Failure::failed)?;
            if typed.expose().is_empty() {
                return Err(Failure::failed(
                    "no password was entered; nothing was written",
                ));
            }
            match validate_single_line(typed.expose()) {
                Ok(line) => return Ok(line.into()),
                Err(reason) => eprintln!("The password {reason}."),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_server_has_an_optional_port() {
        for (text, host, port) in [
            ("smtp.example.com", "smtp.example.com", 587),
            ("smtp.example.com:465", "smtp.example.com", 465),
            ("[::1]:25", "::1", 25),
            ("::1", "::1", 587),
        ] {
            assert_eq!(parse_server(text), Ok((host.to_owned(), port)));
        }
        for text in ["", "a.example:0", "a.example:smtp", "a b"] {
            assert!(parse_server(text).is_err(), "{text}");
        }
    }
}
