//! Builds the domain and relay setup that `postroad doctor` checks from the flags, falling back to
//! the resources.

use std::net::SocketAddr;

use ::doctor::{CheckTarget, DkimSelector};
use admin_client::dns_check::load_from_directory;
use resource::{parse_domain, parse_hostname};
use terminal::Failure;

use super::Args;

/// Returns the domain and relay setup to check, and the name servers configured in the resources.
pub fn check_target_from_args(args: &Args) -> Result<(CheckTarget, Vec<SocketAddr>), Failure> {
    let domain = args.domain.as_deref().unwrap_or_default();
    let domain = parse_domain(domain.trim()).map_err(Failure::usage)?;
    let host = |flag: &str, text: &Option<String>| {
        let name = parse_hostname(text.as_deref().unwrap_or_default());
        name.map_err(|error| Failure::usage(format!("{flag}: {error}")))
    };
    let (ehlo, mx) = (host("--ehlo", &args.ehlo)?, host("--mx", &args.mx)?);
    let selectors = args.selector.iter().map(|text| selector(text));
    let selectors: Vec<String> = selectors.collect::<Result<_, _>>()?;
    let mut subject = CheckTarget {
        domain,
        ..CheckTarget::default()
    };
    let mut signer = subject.domain.clone();
    let mut servers = Vec::new();
    if let Some(dir) = &args.files {
        let catalog = load_from_directory(dir, &mut subject)?;
        servers = catalog.dns_servers().to_vec();
        if let Some(key) = subject.selectors.first() {
            signer.clone_from(&key.domain);
        }
    }
    for address in &args.address {
        if !subject.addresses.contains(address) {
            subject.addresses.push(*address);
        }
    }
    subject.indirect &= ehlo.is_none() && subject.addresses.is_empty();
    subject.uses_only_sources &= ehlo.is_none() && subject.addresses.is_empty();
    subject.ehlo = ehlo.or(subject.ehlo.filter(|_| !subject.indirect));
    subject.inbound |= mx.is_some();
    subject.mx = mx.or(subject.mx);
    for name in selectors {
        if subject.selectors.iter().all(|known| known.name != name) {
            let (domain, key) = (signer.clone(), None);
            subject.selectors.push(DkimSelector { name, domain, key });
        }
    }
    Ok((subject, servers))
}

/// Parses a DKIM selector. Also accepts the full name of its record.
fn selector(text: &str) -> Result<String, Failure> {
    let lower = text.trim().to_ascii_lowercase();
    let name = lower.split("._domainkey").next().unwrap_or_default();
    let is_label = |label: &str| {
        let is_plain = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '_');
        !label.is_empty() && label.chars().all(is_plain)
    };
    if name.split('.').all(is_label) {
        Ok(name.to_owned())
    } else {
        Err(Failure::usage(format!(
            "invalid --selector `{text}`: expected a DKIM selector, the value of the s= tag in a DKIM-Signature header"
        )))
    }
}
