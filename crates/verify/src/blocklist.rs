//! DNS block lists (RFC 5782). A list is believed only while it passes two controls: lists that were given up list everybody, and
//! lists that turn a resolver away answer with codes that look like listings.

use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;
use std::time::Duration;

use dns::{Answer, Resolver};
use tokio::time::{Instant, timeout_at};

use crate::text::printable;
use crate::timeout_reason;

/// How long a list is waited for, controls included: a client waits meanwhile, and lists answer in milliseconds.
pub const DEADLINE: Duration = Duration::from_secs(5);
/// Octets of a list's own text that are kept: a sentence and a link, in one line of a reply.
const TEXT_BYTES_MAX: usize = 200;
/// Every list has the first and none has the second (RFC 5782 section 5).
const ALWAYS_LISTED: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 2);
const NEVER_LISTED: Ipv4Addr = Ipv4Addr::LOCALHOST;

/// What a list says of a client.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Listing {
    /// It is not listed, or only with answers that do not count.
    NotListed,
    /// It is listed, and the list passed its controls.
    Listed {
        /// The answer that counts.
        answer: Ipv4Addr,
        /// What the list says about it, in printable ASCII.
        text: Option<String>,
    },
    /// There was no answer; the text says why.
    Unknown(String),
    /// The list is not believed; the text says why and what to do.
    Broken(String),
}

/// One list. It keeps nothing: the answers to its controls come from the resolver's cache.
#[derive(Clone, Debug)]
pub struct BlockList {
    zone: Arc<str>,
    answers: Arc<[Ipv4Addr]>,
}

impl BlockList {
    /// The list at `zone`. Only `answers` count as listings; without any, all of 127.0.0.0/8 does but for 127.0.0.1 and
    /// 127.255.255.0/24, which lists use as error codes.
    pub fn new(zone: &str, answers: &[Ipv4Addr]) -> BlockList {
        BlockList {
            zone: zone.trim_end_matches('.').into(),
            answers: answers.into(),
        }
    }

    /// Its zone, without final dot.
    pub fn zone(&self) -> &str {
        &self.zone
    }

    /// What the list says of a client, within [`DEADLINE`].
    pub async fn check(&self, resolver: &Resolver, client: IpAddr) -> Listing {
        let (client, end) = (client.to_canonical(), Instant::now() + DEADLINE);
        let answer = match timeout_at(end, self.listed(resolver, client)).await {
            Ok(Ok(Some(answer))) => answer,
            Ok(Ok(None)) => return Listing::NotListed,
            Ok(Err(listing)) => return listing,
            Err(_) => return Listing::Unknown(timeout_reason(&self.zone, DEADLINE)),
        };
        let text = match timeout_at(end, resolver.txt(&self.name(client))).await {
            Ok(Answer::Found(texts)) => texts.first().map(|text| printable(text, TEXT_BYTES_MAX)),
            _ => None,
        };
        Listing::Listed { answer, text }
    }

    async fn listed(
        &self,
        resolver: &Resolver,
        client: IpAddr,
    ) -> Result<Option<Ipv4Addr>, Listing> {
        let control = |address: Ipv4Addr| match client {
            IpAddr::V4(_) => IpAddr::V4(address),
            IpAddr::V6(_) => IpAddr::V6(address.to_ipv6_mapped()),
        };
        let (always, never, answers) = tokio::try_join!(
            self.ask(resolver, control(ALWAYS_LISTED)),
            self.ask(resolver, control(NEVER_LISTED)),
            self.ask(resolver, client),
        )?;
        if !never.is_empty() {
            return Err(self.broken(&format!("lists {NEVER_LISTED}, which no working list does")));
        }
        if always.is_empty() {
            // A list of IPv4 addresses alone works, and says nothing of this client.
            if client.is_ipv6() && !self.ask(resolver, ALWAYS_LISTED.into()).await?.is_empty() {
                return Ok(None);
            }
            let what = format!("does not list {ALWAYS_LISTED}, which every working list does");
            return Err(self.broken(&what));
        }
        let counts = |answer: &Ipv4Addr| self.answers.is_empty() || self.answers.contains(answer);
        Ok(answers.into_iter().filter(counts).min())
    }

    /// The answers for an address, of which none is an error code.
    async fn ask(&self, resolver: &Resolver, address: IpAddr) -> Result<Vec<Ipv4Addr>, Listing> {
        let answers = match resolver.ipv4(&self.name(address)).await {
            Answer::Found(answers) => answers,
            Answer::NoRecords | Answer::NoDomain => Vec::new(),
            Answer::TempFail(reason) => return Err(Listing::Unknown(reason)),
        };
        let is_error = |answer: &&Ipv4Addr| {
            let is_code = matches!(answer.octets(), [127, 255, 255, _] | [127, 0, 0, 1]);
            (is_code || !answer.is_loopback()) && !self.answers.contains(answer)
        };
        match answers.iter().find(is_error) {
            Some(code) => Err(self.broken(&format!("answers with the error code {code}"))),
            None => Ok(answers),
        }
    }

    fn name(&self, address: IpAddr) -> String {
        format!("{}.{}", dns::reversed(address), self.zone)
    }

    fn broken(&self, what: &str) -> Listing {
        Listing::Broken(format!(
            "the block list {} {what}; check its name, and that it serves your name servers (many lists turn public resolvers away)",
            self.zone
        ))
    }
}
