//! Looks up what DNS has at the names of a domain's records.

use dns::{AuthoritativeResolver, CnameAnswer, MxAnswer, TxtAnswer};
use resource::{DnsState, KeyCheck};

use super::layout::{Expected, PublicName};
use crate::dkim_key::verify::{DNS_LOOKUP_TIMEOUT, lookup_txt};

/// A label that no zone has, so that only a wildcard record answers for it.
const UNUSED_LABEL: &str = "_unused";

/// Looks up a name that receivers use and, if it is correct, the records that it leads to.
pub async fn look_up(resolver: &AuthoritativeResolver, check: KeyCheck, public: &mut PublicName) {
    look_up_record(resolver, check, public).await;
    if public.record.state != DnsState::Present {
        public.targets.clear();
    }
    for target in &mut public.targets {
        look_up_record(resolver, check, target).await;
    }
}

/// Looks up one record, and stores the result in `public`. The record's state stays unknown if the
/// lookup fails.
async fn look_up_record(
    resolver: &AuthoritativeResolver,
    check: KeyCheck,
    public: &mut PublicName,
) {
    let name = &public.record.name;
    let found = match public.expected {
        // The key lifecycle has already looked up a key's record, unless `dns.keyCheck` is `None`.
        // In that case it is looked up here, so that an existing record is not overwritten.
        Expected::Key if check != KeyCheck::None => return,
        Expected::Mx(_) => match resolver.mx_by_resolver(name).await {
            MxAnswer::Hosts(hosts) => {
                let hosts = hosts.iter();
                hosts
                    .map(|mx| format!("{} {}", mx.preference, mx.host))
                    .collect()
            }
            MxAnswer::Null => vec!["0 .".to_owned()],
            MxAnswer::NoMx | MxAnswer::NoDomain => Vec::new(),
            MxAnswer::TempFail(_) => return,
        },
        _ => match look_up_texts(resolver, check, name).await {
            Some(texts) => texts,
            None => return,
        },
    };
    if public.expected == Expected::Key {
        public.expected = Expected::Text(public.record.values.concat());
    }
    public.compare(found);
}

/// Returns the TXT records that any server has for `name`. Returns `None` if a server fails and no
/// other has records.
pub async fn look_up_texts(
    resolver: &AuthoritativeResolver,
    check: KeyCheck,
    name: &str,
) -> Option<Vec<String>> {
    let (mut found, mut failed) = (Vec::new(), false);
    for (_, answer) in lookup_txt(resolver, check, name).await {
        match answer {
            TxtAnswer::Found { texts, .. } => found.extend(texts),
            TxtAnswer::Missing => {}
            TxtAnswer::TempFail(_) => failed = true,
        }
    }
    (!failed || !found.is_empty()).then_some(found)
}

/// Returns the CNAME that a new record at `name` would displace.
///
/// A wildcard CNAME counts for a host name, because clients may reach a service through it. It does
/// not count for names such as `_dmarc`. Only a wildcard also answers for the names below the one
/// that it matches (RFC 4592 section 2.2.1).
pub async fn look_up_cname(
    resolver: &AuthoritativeResolver,
    check: KeyCheck,
    name: &str,
) -> CnameAnswer {
    let query = async |name: &str| {
        if check != KeyCheck::Authoritative {
            return resolver.cname_by_resolver(name).await;
        }
        let answer = tokio::time::timeout(DNS_LOOKUP_TIMEOUT, resolver.cname_from_any_server(name));
        answer.await.unwrap_or(CnameAnswer::TempFail)
    };
    let found = query(name).await;
    if !name.contains('_') || !matches!(found, CnameAnswer::Found(_)) {
        return found;
    }
    match query(&format!("{UNUSED_LABEL}.{name}")).await {
        CnameAnswer::TempFail => CnameAnswer::TempFail,
        below if below == found => CnameAnswer::Missing,
        _ => found,
    }
}
