//! The checks of `postroad doctor`: what the DNS says of a domain and of the addresses that its mail leaves from, what is wrong
//! with that, and which records put it right.
//!
//! Records are judged by the code that judges other people's mail (`verify`, `tls-policy`). A question that gets no answer makes
//! [`Verdict::Unknown`] and no change to any record.
//!
//! The types to know are [`Subject`], [`Doctor`] and [`Finding`].

mod dkim;
mod dmarc;
mod finding;
mod mx;
mod names;
mod record;
mod spf;
mod sts;

use std::net::IpAddr;

use delivery::TlsClients;
use dns::Resolver;
use futures::future::{join, join_all, join4};
use resource::dkim::PublicKey;

pub use finding::{Check, Finding, PolicyFile, Verdict};
pub use record::Record;

/// What is examined. All names are lower-case A-labels without a final dot.
#[derive(Clone, Debug, Default)]
pub struct Subject {
    /// The domain in From.
    pub domain: String,
    /// The domain in MAIL FROM, where it is another one. The relay takes its mail.
    pub return_path: Option<String>,
    /// The relay sends none of the domain's mail to MX hosts: it only takes mail for it, or sends through a smart host.
    pub indirect: bool,
    /// The addresses that mail leaves from; none: those of `ehlo`.
    pub addresses: Vec<IpAddr>,
    /// What delivery nodes say in EHLO.
    pub ehlo: Option<String>,
    /// The relay takes the domain's mail.
    pub inbound: bool,
    /// The name under which the relay takes mail.
    pub mx: Option<String>,
    /// The keys that sign the domain's mail.
    pub selectors: Vec<Selector>,
}

/// A DKIM key that signs.
#[derive(Clone, Debug)]
pub struct Selector {
    /// `s=` of its signatures.
    pub name: String,
    /// `d=` of its signatures.
    pub domain: String,
    /// Its public half, where that is known.
    pub key: Option<PublicKey>,
}

/// Whom the checks ask.
pub struct Doctor {
    /// For all records.
    pub resolver: Resolver,
    /// The proxies for fetching MTA-STS policies.
    pub proxies: delivery::http::Proxies,
    /// The CAs that an MTA-STS policy host may have its certificate from.
    pub tls: TlsClients,
    /// The port of such a host: [`delivery::sts::HTTPS_PORT`], but for tests.
    pub policy_port: u16,
}

impl Doctor {
    /// Runs all checks at once. The findings are in the order of [`Check`].
    pub async fn examine(&self, subject: &Subject) -> Vec<Finding> {
        let resolver = &self.resolver;
        let of_addresses = async {
            let sources = names::sources(resolver, subject).await;
            let spf = spf::check(resolver, subject, &sources);
            let (spf, mut findings) = join(spf, names::check(resolver, subject, &sources)).await;
            findings.push(spf);
            findings
        };
        let inbound = async {
            let own = mx::check(resolver, subject, &subject.domain, subject.inbound);
            let bounces = subject.return_path.iter();
            let bounces = bounces.map(|domain| mx::check(resolver, subject, domain, true));
            let sts = sts::check(self, &subject.domain);
            let ((own, sts), bounces) = join(join(own, sts), join_all(bounces)).await;
            [vec![own, sts], bounces].concat()
        };
        let keys = dkim::check(resolver, subject);
        let (of_addresses, inbound, keys, dmarc) =
            join4(of_addresses, inbound, keys, dmarc::check(resolver, subject)).await;
        let mut findings = [of_addresses, inbound, keys, vec![dmarc]].concat();
        findings.sort_by_key(|finding| finding.check);
        findings
    }
}

/// The TXT records of a name; the error says why there is no answer.
async fn txt(resolver: &Resolver, name: &str) -> Result<Vec<Vec<u8>>, String> {
    let mut records = records(resolver.txt(name).await)?;
    // Servers give them in any order, and a remedy should be the same each time.
    records.sort();
    Ok(records)
}

/// The records of an answer, perhaps none; the error says why there is no answer.
fn records<T>(answer: dns::Answer<T>) -> Result<Vec<T>, String> {
    match answer {
        dns::Answer::Found(records) => Ok(records),
        dns::Answer::NoRecords | dns::Answer::NoDomain => Ok(Vec::new()),
        dns::Answer::TempFail(reason) => Err(reason),
    }
}

/// For a sentence.
fn comma_separated(all: impl IntoIterator<Item = impl ToString>) -> String {
    let all: Vec<String> = all.into_iter().map(|one| one.to_string()).collect();
    all.join(", ")
}
