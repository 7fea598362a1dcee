//! Commands (RFC 5321 section 4.1.1): parse and print.

use std::borrow::Cow;
use std::fmt;

use message::{AddressError, Domain, Host, Mailbox, RecipientDsnParams, Reply, ReversePath};
use sasl::Secret;

mod name_addr;
mod parameters;

pub use parameters::MailParameters;

/// The name of a client that gave none in HELO or EHLO.
pub const UNKNOWN_HELO_NAME: &str = "unknown";

/// An SMTP command.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Command {
    /// HELO with the client's name.
    Helo(String),
    /// EHLO with the client's name.
    Ehlo(String),
    /// LHLO (RFC 2033). Only sent, never parsed.
    Lhlo(String),
    /// MAIL.
    Mail(ReversePath, MailParameters),
    /// RCPT; its parameters are those of RFC 3461.
    Rcpt(Mailbox, RecipientDsnParams),
    /// DATA.
    Data,
    /// RSET.
    Rset,
    /// NOOP.
    Noop,
    /// VRFY.
    Vrfy,
    /// EXPN.
    Expn,
    /// HELP.
    Help,
    /// QUIT.
    Quit,
    /// STARTTLS (RFC 3207).
    StartTls,
    /// AUTH (RFC 4954) with the mechanism and the raw initial response, which is never printed.
    Auth(String, Option<Secret>),
}

/// Error from parsing a command, always caused by the peer. [`CommandError::reply`] gives the reply
/// to send.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum CommandError {
    /// An unknown verb.
    #[error("unknown command")]
    Unknown,
    /// An HTTP verb, which means that a browser or proxy was pointed at this port.
    #[error("non-SMTP command")]
    OtherProtocol,
    /// The arguments do not parse.
    #[error("invalid command arguments")]
    BadArguments,
    /// No host name after HELO or EHLO.
    #[error("invalid HELO/EHLO hostname")]
    BadHello,
    /// The MAIL address is invalid.
    #[error("invalid sender address: {0}")]
    BadSender(AddressError),
    /// The RCPT address is invalid.
    #[error("invalid recipient address: {0}")]
    BadRecipient(AddressError),
    /// MT-PRIORITY with a bad value, or twice.
    #[error("invalid MT-PRIORITY parameter")]
    BadPriority,
    /// A parameter that was not offered.
    #[error("unknown parameter")]
    UnknownParameter,
}

impl CommandError {
    /// Returns the reply to send to the peer.
    pub fn reply(self) -> Reply {
        match self {
            CommandError::Unknown | CommandError::OtherProtocol => Reply::unknown_command(),
            CommandError::BadArguments => Reply::bad_arguments(),
            CommandError::BadHello => Reply::bad_hello(),
            CommandError::BadSender(AddressError::NotAscii) => Reply::smtputf8_needed(),
            CommandError::BadRecipient(AddressError::NotAscii) => Reply::smtputf8_needed(),
            CommandError::BadSender(error) => Reply::bad_sender().with_detail(error),
            CommandError::BadRecipient(error) => Reply::bad_recipient().with_detail(error),
            CommandError::BadPriority => Reply::bad_priority(),
            CommandError::UnknownParameter => Reply::unknown_parameter(),
        }
    }
}

/// How strictly commands are parsed.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ParseStrictness<'a> {
    Strict,
    /// The lenient syntax for a client that is about to log in. See
    /// [`Command::parse_for_submission_client`].
    Submitted,
    /// The most lenient syntax, for a client that may relay. See
    /// [`Command::parse_for_relay_client`]. Holds the domain for an address that has none.
    Relayed(Option<&'a Domain>),
}

impl ParseStrictness<'_> {
    /// Parses `path` with `parse`, adding the default domain if the path is only a local part.
    fn parse_address<T>(
        self,
        path: &str,
        parse: impl Fn(&str) -> Result<T, AddressError>,
    ) -> Result<T, AddressError> {
        match (parse(path), self) {
            (Err(AddressError::NoDomain), ParseStrictness::Relayed(Some(domain))) => {
                parse(&format!("{path}@{domain}"))
            }
            (parsed, _) => parsed,
        }
    }

    /// Returns whether `address` may contain UTF-8 without SMTPUTF8. A client that may relay can
    /// use UTF-8 in the domain, which is converted to A-labels.
    fn allows_utf8_without_smtputf8(self, address: &str) -> bool {
        let local = address.rsplit_once('@').map(|(local, _)| local);
        matches!(self, ParseStrictness::Relayed(_)) && local.is_some_and(str::is_ascii)
    }
}

impl Command {
    /// Parses a line without its CRLF. `local_host` is the domain for a bare `Postmaster`.
    /// `smtputf8` is whether the transaction declared SMTPUTF8.
    pub fn parse(line: &[u8], local_host: &Host, smtputf8: bool) -> Result<Command, CommandError> {
        let line = std::str::from_utf8(line).map_err(|_| CommandError::BadArguments)?;
        Command::parse_text(line, local_host, smtputf8, ParseStrictness::Strict)
    }

    /// Like [`Command::parse`], for a client that is about to log in. Accepts paths without
    /// brackets, and any name in HELO.
    pub fn parse_for_submission_client(
        line: &[u8],
        local_host: &Host,
        smtputf8: bool,
    ) -> Result<Command, CommandError> {
        Command::parse_lossy_utf8(line, local_host, smtputf8, ParseStrictness::Submitted)
    }

    /// Like [`Command::parse_for_submission_client`], for a client that may relay. Also accepts
    /// display names and extra brackets in a path, and an internationalised domain without
    /// SMTPUTF8.
    pub fn parse_for_relay_client(
        line: &[u8],
        local_host: &Host,
        smtputf8: bool,
    ) -> Result<Command, CommandError> {
        Command::parse_lossy_utf8(line, local_host, smtputf8, ParseStrictness::Relayed(None))
    }

    /// Like [`Command::parse_for_relay_client`], but an address without a domain gets `domain`
    /// (RFC 6409 section 4.2).
    pub(crate) fn parse_with_default_domain(
        line: &[u8],
        local_host: &Host,
        smtputf8: bool,
        domain: &Domain,
    ) -> Result<Command, CommandError> {
        let grammar = ParseStrictness::Relayed(Some(domain));
        Command::parse_lossy_utf8(line, local_host, smtputf8, grammar)
    }

    fn parse_lossy_utf8(
        line: &[u8],
        local_host: &Host,
        smtputf8: bool,
        grammar: ParseStrictness<'_>,
    ) -> Result<Command, CommandError> {
        let command = Command::parse_text(
            &String::from_utf8_lossy(line),
            local_host,
            smtputf8,
            grammar,
        )?;
        let mailbox = match &command {
            Command::Mail(path, _) => path.mailbox(),
            Command::Rcpt(mailbox, _) => Some(mailbox),
            _ => None,
        };
        // Invalid UTF-8 is harmless in a display name, but would change an address.
        let is_changed =
            |mailbox: &Mailbox| mailbox.local_part().contains(char::REPLACEMENT_CHARACTER);
        if mailbox.is_some_and(is_changed) && std::str::from_utf8(line).is_err() {
            return Err(CommandError::BadArguments);
        }
        Ok(command)
    }

    fn parse_text(
        line: &str,
        local_host: &Host,
        smtputf8: bool,
        grammar: ParseStrictness<'_>,
    ) -> Result<Command, CommandError> {
        let submitted = grammar != ParseStrictness::Strict;
        let line = line.trim_ascii_end();
        let (verb, rest) = line.split_once(' ').unwrap_or((line, ""));
        let mut upper = [0; 8];
        let Some(upper) = upper.get_mut(..verb.len()) else {
            return Err(CommandError::Unknown);
        };
        upper.copy_from_slice(verb.as_bytes());
        upper.make_ascii_uppercase();
        match &*upper {
            b"MAIL" => parse_mail(rest, grammar),
            b"RCPT" => parse_rcpt(rest, local_host, smtputf8, grammar),
            b"DATA" => require_no_arguments(rest, Command::Data),
            b"RSET" => require_no_arguments(rest, Command::Rset),
            b"QUIT" => require_no_arguments(rest, Command::Quit),
            b"EHLO" => parse_helo(rest, submitted).map(Command::Ehlo),
            b"HELO" => parse_helo(rest, submitted).map(Command::Helo),
            b"NOOP" => Ok(Command::Noop),
            b"VRFY" => Ok(Command::Vrfy),
            b"EXPN" => Ok(Command::Expn),
            b"HELP" => Ok(Command::Help),
            // RFC 3207 section 4: "STARTTLS, with no parameters".
            b"STARTTLS" => require_no_arguments(rest, Command::StartTls),
            b"AUTH" => parse_auth(rest),
            b"GET" | b"POST" | b"PUT" | b"HEAD" | b"OPTIONS" | b"CONNECT" => {
                Err(CommandError::OtherProtocol)
            }
            _ => Err(CommandError::Unknown),
        }
    }

    /// Appends the command to `out` in wire format.
    pub fn write_to(&self, out: &mut Vec<u8>) {
        use std::io::Write;
        /// Typical total size of MAIL, RCPT and DATA in bytes, reserved to avoid reallocations.
        const TYPICAL_COMMANDS_BYTES: usize = 256;
        if out.is_empty() {
            out.reserve(TYPICAL_COMMANDS_BYTES);
        }
        // Writing to a `Vec` cannot fail.
        let _ = write!(out, "{self}\r\n");
    }
}

impl fmt::Display for Command {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Command::Helo(name) => write!(f, "HELO {name}"),
            Command::Ehlo(name) => write!(f, "EHLO {name}"),
            Command::Lhlo(name) => write!(f, "LHLO {name}"),
            Command::Mail(path, parameters) => write!(f, "MAIL FROM:<{path}>{parameters}"),
            Command::Rcpt(mailbox, dsn) => {
                write!(f, "RCPT TO:<{mailbox}>")?;
                if let Some(notify) = dsn.notify {
                    write!(f, " NOTIFY={notify}")?;
                }
                if !dsn.original.is_empty() {
                    write!(f, " ORCPT={}", dsn.original)?;
                }
                Ok(())
            }
            Command::Data => f.write_str("DATA"),
            Command::Rset => f.write_str("RSET"),
            Command::Noop => f.write_str("NOOP"),
            Command::Vrfy => f.write_str("VRFY"),
            Command::Expn => f.write_str("EXPN"),
            Command::Help => f.write_str("HELP"),
            Command::Quit => f.write_str("QUIT"),
            Command::StartTls => f.write_str("STARTTLS"),
            Command::Auth(mechanism, _) => write!(f, "AUTH {mechanism}"),
        }
    }
}

fn require_no_arguments(rest: &str, command: Command) -> Result<Command, CommandError> {
    if rest.is_empty() {
        Ok(command)
    } else {
        Err(CommandError::BadArguments)
    }
}

fn parse_auth(rest: &str) -> Result<Command, CommandError> {
    let mut words = rest.split_ascii_whitespace();
    let (mechanism, initial) = (words.next(), words.next().map(Secret::from));
    match (mechanism, words.next()) {
        (Some(mechanism), None) => Ok(Command::Auth(mechanism.to_owned(), initial)),
        _ => Err(CommandError::BadArguments),
    }
}

/// Parses a HELO name, which only has to be safe for a trace field. Names that do not resolve
/// (RFC 5321 4.1.4) or contain underscores are accepted.
fn parse_helo(rest: &str, submitted: bool) -> Result<String, CommandError> {
    let name = rest.trim_ascii();
    let fit = |b: u8| b.is_ascii_alphanumeric() || b"-._:[]".contains(&b);
    if submitted {
        let fit = |c: char| u8::try_from(c).is_ok_and(fit);
        let name: String = name
            .chars()
            .take(message::limits::DOMAIN_BYTES_MAX)
            .map(|c| if fit(c) { c } else { '-' })
            .collect();
        return Ok(Some(name)
            .filter(|name| !name.is_empty())
            .unwrap_or_else(|| UNKNOWN_HELO_NAME.into()));
    }
    if !name.is_empty() && name.len() <= message::limits::DOMAIN_BYTES_MAX && name.bytes().all(fit)
    {
        Ok(name.to_owned())
    } else {
        Err(CommandError::BadHello)
    }
}

fn parse_mail(rest: &str, grammar: ParseStrictness<'_>) -> Result<Command, CommandError> {
    let (path, rest) = parse_path(rest, "FROM:", grammar)?;
    let parameters = MailParameters::parse(rest)?;
    let utf8 = parameters.smtputf8 || grammar.allows_utf8_without_smtputf8(&path);
    let path = grammar.parse_address(&path, |path| ReversePath::parse(path, utf8));
    Ok(Command::Mail(
        path.map_err(CommandError::BadSender)?,
        parameters,
    ))
}

fn parse_rcpt(
    rest: &str,
    local_host: &Host,
    smtputf8: bool,
    grammar: ParseStrictness<'_>,
) -> Result<Command, CommandError> {
    let (path, rest) = parse_path(rest, "TO:", grammar)?;
    let utf8 = smtputf8 || grammar.allows_utf8_without_smtputf8(&path);
    let mailbox = grammar
        .parse_address(&path, |path| {
            Mailbox::parse_recipient(path, utf8, local_host)
        })
        .map_err(CommandError::BadRecipient)?;
    parameters::parse_rcpt_parameters(rest).map(|dsn| Command::Rcpt(mailbox, dsn))
}

/// Splits an argument into the path and the parameters. Tolerates the common but invalid space
/// after the colon (RFC 5321 3.3), and ignores a source route (appendix C).
fn parse_path<'a>(
    rest: &'a str,
    keyword: &str,
    grammar: ParseStrictness<'_>,
) -> Result<(Cow<'a, str>, &'a str), CommandError> {
    let head = rest
        .get(..keyword.len())
        .filter(|head| head.eq_ignore_ascii_case(keyword));
    let rest = &rest[head.ok_or(CommandError::BadArguments)?.len()..];
    let path = rest.trim_ascii_start();
    if let ParseStrictness::Relayed(_) = grammar {
        let (path, rest) = name_addr::split_address_and_parameters(path, keyword == "TO:")
            .ok_or(CommandError::BadArguments)?;
        return Ok((Cow::Owned(strip_source_route(&path)?.to_owned()), rest));
    }
    let Some(rest) = path.strip_prefix('<') else {
        if grammar == ParseStrictness::Strict || path.is_empty() {
            return Err(CommandError::BadArguments);
        }
        let (path, rest) = path.split_at(path.find(' ').unwrap_or(path.len()));
        return Ok((Cow::Borrowed(path), rest));
    };
    let end = end_of_path(rest).ok_or(CommandError::BadArguments)?;
    let (path, rest) = (&rest[..end], &rest[end + 1..]);
    if !rest.is_empty() && !rest.starts_with(' ') {
        return Err(CommandError::BadArguments);
    }
    Ok((Cow::Borrowed(strip_source_route(path)?), rest))
}

fn strip_source_route(path: &str) -> Result<&str, CommandError> {
    match path.strip_prefix('@') {
        Some(route) => Ok(route.split_once(':').ok_or(CommandError::BadArguments)?.1),
        None => Ok(path),
    }
}

/// Returns the offset of the first `>` outside a quoted string.
fn end_of_path(text: &str) -> Option<usize> {
    let mut quoted = false;
    let mut escaped = false;
    text.bytes().position(|byte| {
        match byte {
            _ if escaped => escaped = false,
            b'\\' if quoted => escaped = true,
            b'"' => quoted = !quoted,
            b'>' if !quoted => return true,
            _ => {}
        }
        false
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(line: &str) -> Result<String, CommandError> {
        let local_host = Host::parse("mx.example.org").unwrap();
        Command::parse(line.as_bytes(), &local_host, false).map(|command| command.to_string())
    }

    #[test]
    fn commands_print_in_their_canonical_form() {
        for (line, printed) in [
            ("ehlo Client.example", "EHLO Client.example"),
            (
                "mail from:<A@Example.org> body=8bitmime size=10",
                "MAIL FROM:<A@example.org> SIZE=10 BODY=8BITMIME",
            ),
            ("MAIL FROM: <>", "MAIL FROM:<>"),
            (
                "MAIL FROM:<ü@example.org> SMTPUTF8",
                "MAIL FROM:<ü@example.org> SMTPUTF8",
            ),
            (
                "RCPT TO:<@a.example,@b.example:c@d.example>",
                "RCPT TO:<c@d.example>",
            ),
            ("rcpt to:<\"a>b\"@d.example>", "RCPT TO:<\"a>b\"@d.example>"),
            (
                "RCPT TO:<Postmaster>",
                "RCPT TO:<postmaster@mx.example.org>",
            ),
            (
                "MAIL FROM:<a@b.example> envid=QQ+3D1 ret=full",
                "MAIL FROM:<a@b.example> RET=FULL ENVID=QQ+3D1",
            ),
            (
                "RCPT TO:<c@d.example> orcpt=rfc822;c+2Bd@d.example notify=delay,success",
                "RCPT TO:<c@d.example> NOTIFY=SUCCESS,DELAY ORCPT=rfc822;c+2Bd@d.example",
            ),
            ("NOOP whatever", "NOOP"),
            ("quit ", "QUIT"),
            ("auth plain AGFubgBzM2NyZXQ=", "AUTH plain"),
            (
                "MAIL FROM:<a@b.example> AUTH=<> SIZE=1",
                "MAIL FROM:<a@b.example> SIZE=1",
            ),
        ] {
            assert_eq!(parse(line).as_deref(), Ok(printed));
        }
    }

    #[test]
    fn submission_grammar_is_lenient() {
        let local_host = Host::parse("mx.example.org").unwrap();
        for (line, printed) in [
            (&b"MAIL FROM: a@b.example"[..], "MAIL FROM:<a@b.example>"),
            (
                b"mail from:a@b.example SIZE=1",
                "MAIL FROM:<a@b.example> SIZE=1",
            ),
            (
                b"RCPT TO: bob@my_shop.example ",
                "RCPT TO:<bob@my_shop.example>",
            ),
            (b"HELO", "HELO unknown"),
            (b"EHLO Anna's PC", "EHLO Anna-s-PC"),
            (b"EHLO K\xfcche", "EHLO K-che"),
        ] {
            let command = Command::parse_for_submission_client(line, &local_host, false);
            assert_eq!(command.map(|c| c.to_string()).as_deref(), Ok(printed));
        }
        let nobody = Command::parse_for_submission_client(b"MAIL FROM: ", &local_host, false);
        assert_eq!(nobody, Err(CommandError::BadArguments));
        let latin = Command::parse_for_submission_client(
            b"RCPT TO:<j\xfcrgen@b.example>",
            &local_host,
            true,
        );
        assert_eq!(latin, Err(CommandError::BadArguments));
    }

    #[test]
    fn invalid_commands_give_specific_errors() {
        use CommandError::*;
        for (line, error) in [
            ("", Unknown),
            ("FOO", Unknown),
            ("MAILFROM:<a@b.example>", Unknown),
            ("GET / HTTP/1.1", OtherProtocol),
            ("MAIL", BadArguments),
            ("MAIL FROM:a@b.example", BadArguments),
            ("MAIL FROM:<a@b.example", BadArguments),
            ("MAIL FROM:<a@b.example>SIZE=1", BadArguments),
            ("MAIL FROM:<a@b.example> SIZE=x", BadArguments),
            ("MAIL FROM:<a@b.example> SIZE=1 SIZE=1", BadArguments),
            ("MAIL FROM:<a@b.example> BODY=BINARYMIME", BadArguments),
            ("MAIL FROM:<a@b.example> BY=120;R", UnknownParameter),
            ("MAIL FROM:<a@b.example> MT-PRIORITY=10", BadPriority),
            ("MAIL FROM:<a@-b>", BadSender(AddressError::BadDomain)),
            ("MAIL FROM:<ü@b.example>", BadSender(AddressError::NotAscii)),
            ("RCPT TO:<>", BadRecipient(AddressError::NoDomain)),
            ("RCPT TO:<a@b.example> BY=120;R", UnknownParameter),
            (
                "MAIL FROM:<a@b.example> AUTH=a@b.example AUTH=<>",
                BadArguments,
            ),
            ("MAIL FROM:<a@b.example> AUTH", BadArguments),
            ("AUTH", BadArguments),
            ("AUTH PLAIN a b", BadArguments),
            ("DATA now", BadArguments),
            ("EHLO", BadHello),
            ("EHLO a b", BadHello),
            ("HELO a(b)", BadHello),
        ] {
            assert_eq!(parse(line), Err(error), "{line}");
        }
    }
}
