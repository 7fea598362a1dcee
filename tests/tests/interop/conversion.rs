//! Sends each kind of message to each common mail server. It must arrive readable with all
//! signatures valid, or bounce with a reason. `docs/design/conversion.md` lists the outcomes.

use std::collections::BTreeMap;
use std::fs;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use harness::smtp::SmtpSession;
use harness::wait::hang_timeout;
use mail_parser::{Message, MessageParser, MimeHeaders, PartType};

use super::forms::{MessageKind, ThirdPartySigners};
use super::next_hops::{MailServerKind, NextHopServer};
use super::signatures::{DkimTestKey, SmimeSigner, verified_dkim_domains};
use super::world::{SIGNED_DOMAIN, TestEnv, TestEnvOptions};
use super::{Dsn, with_test_env};

const CONVERSION_DOC_PATH: &str =
    concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/design/conversion.md");
/// Environment variable that makes the test write its results to the page.
const WRITE_TABLE_ENV: &str = "POSTROAD_WRITE_TABLE";
const LINE_BYTES_MAX: usize = 998;
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// One cell of the outcome table: a kind of message sent to one server.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct OutcomeTableCell {
    form: MessageKind,
    /// Whether the relay signs the message.
    is_signed: bool,
    server: MailServerKind,
}

#[test]
fn every_message_arrives_readable_or_bounces() {
    check_outcome_table(&[
        MailServerKind::Postfix,
        MailServerKind::PostfixAscii,
        MailServerKind::PostfixSevenBit,
        MailServerKind::Aiosmtpd,
        MailServerKind::AiosmtpdUtf8,
    ]);
}

#[test]
#[ignore = "fetches Exim from Debian's packages"]
fn every_message_arrives_readable_at_exim_or_bounces() {
    check_outcome_table(&[MailServerKind::Exim, MailServerKind::EximSevenBit]);
}

fn check_outcome_table(servers: &'static [MailServerKind]) {
    let spec = TestEnvOptions {
        next_hops: servers,
        ..TestEnvOptions::default()
    };
    with_test_env(spec, |world| {
        let page = fs::read_to_string(CONVERSION_DOC_PATH)?;
        let measured = fill_outcome_tables(&page, &collect_outcomes(world, servers)?)?;
        if std::env::var_os(WRITE_TABLE_ENV).is_some() {
            fs::write(CONVERSION_DOC_PATH, measured)?;
        } else if page != measured {
            bail!(
                "{CONVERSION_DOC_PATH} says something else; with {WRITE_TABLE_ENV}=1 this test writes:\n{measured}"
            );
        }
        Ok(())
    });
}

/// Sends each message to all servers and returns the outcomes.
fn collect_outcomes(
    world: &TestEnv,
    servers: &[MailServerKind],
) -> Result<BTreeMap<OutcomeTableCell, String>> {
    let dir = tempfile::tempdir()?;
    let smime = SmimeSigner::new(dir.path())?;
    let other = DkimTestKey::new("other.test")?;
    let others = ThirdPartySigners {
        dkim: &other,
        smime: &smime,
    };
    let mut sent = Vec::new();
    for form in MessageKind::ALL {
        for is_signed in [false, true] {
            let content = form.build_message(author_domain(is_signed), &others)?;
            send_to_all_servers(world, form, is_signed, &content)?;
            sent.push((form, is_signed, content));
        }
    }
    let until = Instant::now() + hang_timeout();
    let (mut found, mut faults) = (BTreeMap::new(), Vec::new());
    for (form, is_signed, content) in &sent {
        for next_hop in &world.next_hops {
            let cell = OutcomeTableCell {
                form: *form,
                is_signed: *is_signed,
                server: next_hop.server,
            };
            let outcome =
                wait_for_arrival(world, next_hop, cell, until).and_then(|arrival| match arrival {
                    MessageOrBounce::Message(message) => check_delivered_message(
                        cell,
                        content,
                        &message,
                        [&world.key, &other],
                        &smime,
                    ),
                    MessageOrBounce::Report(status) => Ok(format!("bounced, {status}")),
                });
            match outcome {
                Ok(outcome) => drop(found.insert(cell, outcome)),
                Err(error) => faults.push(format!("{cell:?}: {error:#}")),
            }
        }
    }
    ensure!(faults.is_empty(), "{}", faults.join("\n"));
    ensure!(found.len() == sent.len() * servers.len());
    Ok(found)
}

/// Sends one message to all servers, to check that converting it for one does not affect another.
fn send_to_all_servers(
    world: &TestEnv,
    form: MessageKind,
    is_signed: bool,
    content: &str,
) -> Result<()> {
    let domain = author_domain(is_signed);
    let mut client = SmtpSession::open(world.relay_address())?;
    client.expect("EHLO client.test", 250)?;
    client.expect(&format!("MAIL FROM:<sender@{domain}>"), 250)?;
    for next_hop in &world.next_hops {
        let recipient = recipient_address(form, is_signed, next_hop.server);
        client.expect(&format!("RCPT TO:<{recipient}>"), 250)?;
    }
    match form {
        MessageKind::LineFeeds => client.send_raw_content(content.as_bytes()),
        _ => client.send_content(content.as_bytes()),
    }
}

/// Returns the author's domain, which determines whether the relay signs the message.
fn author_domain(is_signed: bool) -> &'static str {
    if is_signed {
        SIGNED_DOMAIN
    } else {
        "origin.test"
    }
}

fn mailbox_name(form: MessageKind, is_signed: bool) -> String {
    let signed = if is_signed { "-signed" } else { "" };
    format!("{form:?}{signed}").to_ascii_lowercase()
}

fn recipient_address(form: MessageKind, is_signed: bool, server: MailServerKind) -> String {
    format!("{}@{}", mailbox_name(form, is_signed), server.domain())
}

/// Returns the mailbox names that each server needs: one per message kind, signed and unsigned.
pub fn all_mailbox_names() -> Vec<String> {
    let both = |form| [mailbox_name(form, false), mailbox_name(form, true)];
    MessageKind::ALL.into_iter().flat_map(both).collect()
}

enum MessageOrBounce {
    Message(Vec<u8>),
    /// A bounce with this status.
    Report(String),
}

fn wait_for_arrival(
    world: &TestEnv,
    next_hop: &NextHopServer,
    cell: OutcomeTableCell,
    until: Instant,
) -> Result<MessageOrBounce> {
    let user = mailbox_name(cell.form, cell.is_signed);
    let recipient = recipient_address(cell.form, cell.is_signed, cell.server);
    loop {
        let message = next_hop.delivered_message(&user)?;
        let mut status = None;
        for report in world.received_dsns()? {
            status = status.or(Dsn::parse(&report)?.failure_status(&recipient)?);
        }
        match (message, status) {
            (Some(_), Some(status)) => bail!("it arrived, and a report says {status}"),
            (Some(message), None) => return Ok(MessageOrBounce::Message(message)),
            (None, Some(status)) => return Ok(MessageOrBounce::Report(status)),
            (None, None) if Instant::now() > until => bail!("nobody heard of it"),
            (None, None) => std::thread::sleep(POLL_INTERVAL),
        }
    }
}

/// Checks that a message renders as sent and that its signatures verify. Returns whether it was
/// `unchanged` or `converted`.
fn check_delivered_message(
    cell: OutcomeTableCell,
    sent: &str,
    arrival: &[u8],
    keys: [&DkimTestKey; 2],
    smime: &SmimeSigner<'_>,
) -> Result<String> {
    let ours = cell.is_signed.then_some(SIGNED_DOMAIN);
    let is_other = matches!(cell.form, MessageKind::Dkim | MessageKind::DkimEightBit);
    let wanted: Vec<_> = ours
        .into_iter()
        .chain(is_other.then_some("other.test"))
        .collect();
    let signers = verified_dkim_domains(arrival, keys)?;
    ensure!(signers == wanted, "signed by {signers:?}");
    if cell.form == MessageKind::Smime {
        smime.verify(arrival)?;
    }
    let is_same = arrival.ends_with(sent.as_bytes());
    ensure!(
        is_same || !cell.form.is_third_party_signed(),
        "signed bytes were changed"
    );
    if is_same {
        return Ok("unchanged".to_owned());
    }
    ensure!(
        arrival.is_ascii() || !cell.is_signed && cell.server.supports_8bitmime(),
        "bytes above 127 are left"
    );
    let mut lines = arrival.split(|byte| *byte == b'\n');
    ensure!(
        lines.all(|line| line.len() <= LINE_BYTES_MAX),
        "long lines are left"
    );
    let (written, shown) = (
        rendered_content(sent.as_bytes())?,
        rendered_content(arrival)?,
    );
    ensure!(
        shown == written,
        "it reads {shown:?} instead of {written:?}"
    );
    Ok("converted".to_owned())
}

/// Returns the content that a mail reader would show.
fn rendered_content(message: &[u8]) -> Result<Vec<String>> {
    let mut found = Vec::new();
    let message = MessageParser::default().parse(message);
    append_rendered_content(&message.context("it cannot be parsed")?, &mut found);
    Ok(found)
}

/// Appends a message's author, subject, texts, and attachment names and contents.
fn append_rendered_content(message: &Message<'_>, found: &mut Vec<String>) {
    let author = message.from().and_then(|from| from.first());
    let author = author.and_then(|author| author.name());
    found.push(author.unwrap_or_default().to_owned());
    found.push(message.subject().unwrap_or_default().to_owned());
    for part in &message.parts {
        found.push(part.attachment_name().unwrap_or_default().to_owned());
        match &part.body {
            PartType::Message(inner) => append_rendered_content(inner, found),
            PartType::Binary(bytes) | PartType::InlineBinary(bytes) => {
                found.push(String::from_utf8_lossy(bytes).into_owned());
            }
            _ => {
                let text = part.text_contents().unwrap_or_default();
                found.push(text.replace('\r', "").trim_end().to_owned());
            }
        }
    }
}

/// Returns the page with these outcomes in its tables. Other servers' columns are kept.
fn fill_outcome_tables(page: &str, found: &BTreeMap<OutcomeTableCell, String>) -> Result<String> {
    let (mut filled, mut columns, mut missing) = (String::new(), None, found.len());
    for line in page.lines() {
        let row = line
            .strip_prefix("| ")
            .and_then(|row| row.strip_suffix(" |"));
        let cells: Vec<&str> = row
            .map(|row| row.split(" | ").collect())
            .unwrap_or_default();
        let title = cells.first().copied().unwrap_or_default();
        let form = MessageKind::ALL
            .into_iter()
            .find(|form| form.table_row_title() == title);
        match (title, &columns, form) {
            ("Mail that Postroad does not sign" | "Mail that Postroad signs", ..) => {
                columns = Some((title.ends_with("Postroad signs"), cells));
                filled.push_str(line);
            }
            (_, Some((is_signed, columns)), Some(form)) => {
                filled.push_str(&format!("| {title} |"));
                for (column, known) in columns.iter().zip(&cells).skip(1) {
                    let is_it = |cell: &OutcomeTableCell| {
                        (cell.form, cell.is_signed) == (form, *is_signed)
                            && cell.server.display_name() == *column
                    };
                    let new = found.iter().find(|(cell, _)| is_it(cell));
                    missing -= usize::from(new.is_some());
                    filled.push_str(&format!(" {} |", new.map_or(*known, |(_, new)| new)));
                }
            }
            _ => {
                if row.is_none() && !line.starts_with("|--") {
                    columns = None;
                }
                filled.push_str(line);
            }
        }
        filled.push('\n');
    }
    ensure!(
        missing == 0,
        "{CONVERSION_DOC_PATH} lacks {missing} cells of its tables"
    );
    Ok(filled)
}
