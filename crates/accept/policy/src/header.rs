//! Rewrites the header of submitted mail: default domain, sender maps, header rules, `hideClient`
//! and `sendOnBehalf`.

use std::borrow::Cow;
use std::cell::LazyCell;

use message::author::{AuthorAddresses, ON_BEHALF_FIELD};
use message::header::{Field, split_fields};
use message::limits::{HEADER_BYTES_MAX, RECEIVED_FIELDS_MAX};
use message::mime::{AddressSpan, address_spans};
use message::submission::is_field_signed;
use message::{Mailbox, Reply, ReversePath};
use resource::{Account, Catalog, HeaderAction, HeaderRule, SenderPlace, SenderRules};

use crate::account::{foreign_author, revalidate_session_account};
use crate::sender::apply_sender_map;
use crate::{ClientContext, PolicyResult, Refusal};

/// The fields whose addresses get the default domain.
const COMPLETED_FIELDS: [&str; 9] = [
    "From",
    "Sender",
    "Reply-To",
    "To",
    "Cc",
    "Resent-From",
    "Resent-Sender",
    "Resent-To",
    "Resent-Cc",
];
/// The fields to which sender maps apply.
const MAPPED_FIELDS: [&str; 5] = ["From", "Sender", "Reply-To", "Resent-From", "Resent-Sender"];
/// The fields whose addresses need permission.
const AUTHOR_FIELDS: [&str; 2] = ["From", "Sender"];
/// The fields in which mail servers, webmail and PHP record a client's address or login.
const CLIENT_FIELDS: [&str; 16] = [
    "Received",
    "Received-SPF",
    "X-Received",
    "X-Authenticated-Sender",
    "X-Authenticated-User",
    "X-Client-IP",
    "X-ClientProxiedBy",
    "X-Forwarded-For",
    "X-Original-IP",
    "X-Originating-Client",
    "X-Originating-IP",
    "X-PHP-Script",
    "X-Real-IP",
    "X-Remote-IP",
    "X-Sender-IP",
    "X-Source-IP",
];
/// Counts the Received fields that were removed, so that a mail loop still ends.
const HOPS_FIELD: &str = "X-Postroad-Hops";

/// A submitted message whose header is complete.
#[derive(Clone, Copy, Debug)]
pub struct HeaderRewriteInput<'a> {
    /// The envelope sender before the sender map.
    pub sender: &'a ReversePath,
    /// The relay's hostname, the last choice for the default domain.
    pub hostname: &'a str,
    /// The header block, including its empty line.
    pub block: &'a [u8],
}

/// The result of [`rewrite_header`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RewrittenHeader {
    /// The new header block, or `None` if nothing changed.
    pub block: Option<Vec<u8>>,
    /// The relay's own Received field must not describe the client.
    pub hides_client: bool,
}

/// Rewrites the header of a client that may relay. The caller must pass the authors of the result
/// to [`crate::check_authors`]. The authors as given are checked here if rules change the header.
///
/// # Errors
/// 550 5.7.1 for an author that is not allowed, 552 5.3.4 if the header grows too large, 554 5.4.6
/// for a mail loop, and 451 while a sender map is not loaded.
pub fn rewrite_header(
    catalog: &Catalog,
    client: &ClientContext,
    input: HeaderRewriteInput<'_>,
) -> PolicyResult<RewrittenHeader> {
    let sender = input.sender.mailbox();
    let domain = sender.map(Mailbox::destination);
    let domain = domain.as_ref().map(|domain| domain.as_str());
    if !crate::may_relay(catalog, client, domain) {
        return Ok(RewrittenHeader::default());
    }
    let account = revalidate_session_account(catalog, client)?.map(|account| &**account);
    let on_behalf = account.filter(|account| account.send_on_behalf);
    let fields = input.block.strip_suffix(b"\r\n").unwrap_or(input.block);
    let default_domain = || crate::default_domain(catalog, client, sender, input.hostname);
    let mut header = HeaderFields::with_completed_addresses(fields, account, default_domain)?;
    if let (Some(account), Some(sender)) = (on_behalf, sender) {
        header.add_missing_sender(catalog, account, sender)?;
    }
    let mut hides_client = false;
    if catalog.has_sender_rules()
        && let Some(submitter) = Submitter::find(catalog, client, domain, &header)
    {
        let rules = submitter.rules(domain, &header);
        hides_client = rules.is_some_and(|rules| rules.hide_client);
        if let Some(changed) = submitter.apply_rules(rules, &header)? {
            let authors = AuthorAddresses::from_header(&header.0);
            crate::check_authors(catalog, client, authors.as_ref())?;
            header.0 = Cow::Owned(changed);
        }
    }
    if let Some(account) = on_behalf {
        header.mark_on_behalf(catalog, account)?;
    }
    Ok(RewrittenHeader {
        block: header.into_changed().map(|mut block| {
            block.extend_from_slice(b"\r\n");
            block
        }),
        hides_client,
    })
}

/// A client that may relay, and the tenant that permits it.
struct Submitter<'a> {
    catalog: &'a Catalog,
    client: &'a ClientContext,
    tenant: &'a str,
}

impl<'a> Submitter<'a> {
    fn find(
        catalog: &'a Catalog,
        client: &'a ClientContext,
        sender_domain: Option<&str>,
        header: &HeaderFields<'_>,
    ) -> Option<Submitter<'a>> {
        let tenant = if let Some(account) = &client.account {
            &account.tenant
        } else if sender_domain.is_some() {
            let principal = catalog.outbound_principal(client.address?, sender_domain);
            &principal?.tenant
        } else {
            &crate::null_sender_principal(catalog, client, header.authors().as_ref())?.tenant
        };
        Some(Submitter {
            catalog,
            client,
            tenant,
        })
    }

    /// Returns the rules of the envelope sender's domain, or of the author's for the null sender.
    fn rules(&self, domain: Option<&str>, header: &HeaderFields<'_>) -> Option<&'a SenderRules> {
        let rules_for = |domain: &str| self.catalog.sender_rules_for(self.tenant, domain);
        if let Some(domain) = domain {
            return rules_for(domain);
        }
        let authors = header.authors()?;
        let mut domains = authors.all().map(Mailbox::destination);
        domains.find_map(|domain| rules_for(domain.as_str()))
    }

    /// Applies the sender maps and `rules`. Returns the new fields, or `None` if nothing changed.
    fn apply_rules(
        &self,
        rules: Option<&SenderRules>,
        given: &HeaderFields<'_>,
    ) -> PolicyResult<Option<Vec<u8>>> {
        let mut header = HeaderFields(Cow::Borrowed(&given.0));
        header.replace_fields(|field| {
            if !is_one_of(field, &MAPPED_FIELDS) {
                return Ok(None);
            }
            replace_addresses(field, |_, address| self.map_address(address))
        })?;
        if let Some(rules) = rules {
            for rule in rules.headers.iter() {
                if header.apply_rule(rule)? {
                    self.check_written_author(rule)?;
                }
            }
            if rules.hide_client {
                header.replace_matching(|field| is_one_of(field, &CLIENT_FIELDS), b"")?;
            }
            header.record_hops(given.received_count() - header.received_count())?;
        }
        Ok(header.into_changed())
    }

    /// Looks an address up in the sender map of its own domain. An address that the client may not
    /// send from stays as it is, so that a map never lends it another identity.
    fn map_address(&self, text: &str) -> PolicyResult<Option<Mailbox>> {
        let (catalog, client, tenant) = (self.catalog, self.client, self.tenant);
        match Mailbox::parse(text, true) {
            Ok(address) if crate::may_send_as(catalog, client, tenant, &address) => {
                apply_sender_map(catalog, client, tenant, &address, SenderPlace::Header)
            }
            _ => Ok(None),
        }
    }

    /// Refuses a rule that has written another tenant's domain into From or Sender.
    fn check_written_author(&self, rule: &HeaderRule) -> PolicyResult {
        let mut written = split_fields(&rule.field);
        let Some(field) = written.find(|field| is_one_of(field, &AUTHOR_FIELDS)) else {
            return Ok(());
        };
        let is_allowed = |author: &Mailbox| {
            let domain = author.destination();
            let owner = self.catalog.tenant_owning_domain(domain.as_str());
            owner.is_none_or(|owner| owner == self.tenant)
        };
        let authors = AuthorAddresses::from_header(&[b"From:", field.value].concat());
        if authors.is_ok_and(|authors| authors.all().all(is_allowed)) {
            return Ok(());
        }
        let reason = format!(
            "a header rule sets {} to an address that is ambiguous or in another namespace's \
             domain; correct `outbound.headers`",
            rule.name
        );
        Err(Refusal::with_visible_reason(
            Reply::author_not_owned(),
            reason,
        ))
    }
}

/// A header block without its empty line. It is copied when it first changes.
struct HeaderFields<'a>(Cow<'a, [u8]>);

impl<'a> HeaderFields<'a> {
    fn into_changed(self) -> Option<Vec<u8>> {
        match self.0 {
            Cow::Borrowed(_) => None,
            Cow::Owned(fields) => Some(fields),
        }
    }

    fn authors(&self) -> Option<AuthorAddresses> {
        AuthorAddresses::from_header(&self.0).ok()
    }

    fn received_count(&self) -> usize {
        let fields = split_fields(&self.0);
        fields.filter(|field| field.has_name(b"Received")).count()
    }

    /// Replaces each field for which `replacement` returns bytes.
    fn replace_fields(
        &mut self,
        mut replacement: impl FnMut(&Field<'_>) -> PolicyResult<Option<Vec<u8>>>,
    ) -> PolicyResult {
        let (mut changed, mut at, mut copied) = (Vec::new(), 0, 0);
        for field in split_fields(&self.0) {
            if let Some(new) = replacement(&field)? {
                append(&mut changed, &self.0[copied..at])?;
                append(&mut changed, &new)?;
                copied = at + field.whole.len();
            }
            at += field.whole.len();
        }
        if copied > 0 {
            append(&mut changed, &self.0[copied..])?;
            self.0 = Cow::Owned(changed);
        }
        Ok(())
    }

    /// Puts `new` in the place of the first matching field and removes the others. Returns whether
    /// any field matched.
    fn replace_matching(
        &mut self,
        matches: impl Fn(&Field<'_>) -> bool,
        new: &[u8],
    ) -> PolicyResult<bool> {
        let mut new = Some(new);
        self.replace_fields(|field| {
            Ok(matches(field).then(|| new.take().unwrap_or_default().to_vec()))
        })?;
        Ok(new.is_none())
    }

    /// Makes `value` the only value of the field `name`.
    fn set(&mut self, name: &str, value: impl std::fmt::Display) -> PolicyResult {
        let new = format!("{name}: {value}\r\n");
        if !self.replace_matching(|field| field.has_name(name.as_bytes()), new.as_bytes())? {
            append(self.0.to_mut(), new.as_bytes())?;
        }
        Ok(())
    }

    /// Applies a rule, and returns whether it changed anything.
    fn apply_rule(&mut self, rule: &HeaderRule) -> PolicyResult<bool> {
        if self.replace_matching(|field| rule.matches(field), &rule.field)? {
            return Ok(true);
        }
        let adds = rule.action != HeaderAction::Remove && rule.contains.is_none();
        if adds {
            append(self.0.to_mut(), &rule.field)?;
        }
        Ok(adds)
    }

    /// Adds the default domain to addresses without one, except in fields that the client signed.
    /// The same pass removes [`ON_BEHALF_FIELD`], which only the relay may write.
    fn with_completed_addresses(
        given: &'a [u8],
        account: Option<&Account>,
        default_domain: impl FnOnce() -> Option<message::Domain>,
    ) -> PolicyResult<HeaderFields<'a>> {
        let mut header = HeaderFields(Cow::Borrowed(given));
        let default_domain = LazyCell::new(default_domain);
        let mut is_signed = [None; COMPLETED_FIELDS.len()];
        header.replace_fields(|field| {
            let mut names = COMPLETED_FIELDS.iter();
            let Some(index) = names.position(|name| field.has_name(name.as_bytes())) else {
                return Ok(field.has_name(ON_BEHALF_FIELD.as_bytes()).then(Vec::new));
            };
            let name = COMPLETED_FIELDS[index];
            let has_full_entry = LazyCell::new(|| {
                let mut spans = address_spans(field.value);
                spans.any(|span| span.is_bracketed || field.value[span.range].contains(&b'@'))
            });
            replace_addresses(field, |span, text| {
                if text.contains(['@', '"']) || text.starts_with("=?") || !text.is_ascii() {
                    return Ok(None);
                }
                // In `Doe, John <j@x.example>`, the first word is part of a name. A login name is
                // in lower case. No author is ever added to one that is complete.
                let may_be_name = AUTHOR_FIELDS.contains(&name)
                    || text.contains(|c: char| c.is_ascii_uppercase());
                if !span.is_bracketed && may_be_name && *has_full_entry
                    || *is_signed[index].get_or_insert_with(|| is_field_signed(given, name))
                {
                    return Ok(None);
                }
                let completed = default_domain.as_ref();
                let completed = completed.map(|domain| format!("{text}@{domain}"));
                let completed = completed.and_then(|text| Mailbox::parse(&text, false).ok());
                // The author check ignores `Sender: www-data`, and must not fail for what we add.
                let limiting = account.filter(|_| name == "Sender");
                Ok(completed.filter(|one| limiting.is_none_or(|it| it.may_send_as(one))))
            })
        })?;
        Ok(header)
    }

    /// Names the envelope sender in Sender if the author is foreign and Sender has no address.
    fn add_missing_sender(
        &mut self,
        catalog: &Catalog,
        account: &Account,
        sender: &Mailbox,
    ) -> PolicyResult {
        let is_missing = self.authors().is_some_and(|authors| {
            authors.sender.is_empty() && foreign_author(catalog, account, &authors).is_some()
        });
        if is_missing {
            self.set("Sender", format_args!("<{sender}>"))?;
        }
        Ok(())
    }

    /// Tells delivery nodes to sign and route mail with a foreign author for its Sender.
    fn mark_on_behalf(&mut self, catalog: &Catalog, account: &Account) -> PolicyResult {
        let authors = self.authors().unwrap_or_default();
        match foreign_author(catalog, account, &authors) {
            Some(author) => self.set(ON_BEHALF_FIELD, author.host()),
            None => Ok(()),
        }
    }

    /// Adds the number of Received fields that were removed to that of earlier passes.
    fn record_hops(&mut self, removed: usize) -> PolicyResult {
        if removed == 0 {
            return Ok(());
        }
        let counts = split_fields(&self.0).filter(|field| field.has_name(HOPS_FIELD.as_bytes()));
        let counts = counts.filter_map(|field| str::from_utf8(field.value).ok());
        let earlier = counts.filter_map(|text| text.trim().parse::<usize>().ok());
        let hops = removed.saturating_add(earlier.max().unwrap_or_default());
        if hops > RECEIVED_FIELDS_MAX as usize {
            return Err(Refusal::from_reply(Reply::too_many_hops()));
        }
        self.set(HOPS_FIELD, hops)
    }
}

/// Replaces each address for which `replacement` returns another. Returns the new field, or `None`
/// if nothing changed.
fn replace_addresses(
    field: &Field<'_>,
    mut replacement: impl FnMut(&AddressSpan, &str) -> PolicyResult<Option<Mailbox>>,
) -> PolicyResult<Option<Vec<u8>>> {
    let value_start = field.whole.len() - field.value.len();
    let (mut changed, mut copied) = (Vec::new(), 0);
    for span in address_spans(field.value) {
        if let Ok(text) = str::from_utf8(&field.value[span.range.clone()])
            && let Some(new) = replacement(&span, text)?
        {
            let before = &field.whole[copied..value_start + span.range.start];
            append(&mut changed, before)?;
            append(&mut changed, String::from(&new).as_bytes())?;
            copied = value_start + span.range.end;
        }
    }
    if copied == 0 {
        return Ok(None);
    }
    append(&mut changed, &field.whole[copied..])?;
    Ok(Some(changed))
}

/// Appends to a header, which must stay within its limit: a long default domain could otherwise
/// make a list of short names a hundred times larger.
fn append(header: &mut Vec<u8>, bytes: &[u8]) -> PolicyResult {
    if header.len() + bytes.len() > HEADER_BYTES_MAX {
        let reason = format!("after rewriting, it exceeds {HEADER_BYTES_MAX} bytes");
        let reply = Reply::header_too_large();
        return Err(Refusal::with_visible_reason(reply, reason));
    }
    header.extend_from_slice(bytes);
    Ok(())
}

fn is_one_of(field: &Field<'_>, names: &[&str]) -> bool {
    names.iter().any(|name| field.has_name(name.as_bytes()))
}
