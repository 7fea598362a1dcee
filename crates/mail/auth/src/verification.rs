//! The checks of one message, from MAIL to the end of its content.

use std::cmp::Reverse;
use std::fmt;
use std::net::{IpAddr, Ipv4Addr};
use std::time::Duration;

use dns::Resolver;
use message::Mailbox;
use tokio_util::task::AbortOnDropHandle;

use crate::arc::ArcVerifier;
use crate::dkim::DkimVerifier;
use crate::dkim::body_hash::BodyHashers;
use crate::dmarc::{AlignmentChecker, AuthorDomains, DmarcResult, PolicyDiscovery};
use crate::iprev::{self, IprevResult};
use crate::spf::{self, SpfError, SpfResult};
use crate::tree_walk::{DmarcTreeWalker, LookupError};
use crate::{
    AuthResults, DNS_CHECK_TIMEOUT, LOOKUP_ABORTED_REASON, Outcome, UNKNOWN_CLIENT_REASON, header,
};

/// The result of the tree walk for an author domain: its policy and its organizational domain.
type PolicyAndOrgDomain = (PolicyDiscovery, Result<String, LookupError>);

/// Starts message verifications. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Verifier {
    resolver: Resolver,
    deadline: Duration,
}

/// One message that is being verified. Dropping it stops its lookups.
pub struct Verification {
    verifier: Verifier,
    client: IpAddr,
    /// Placeholder SPF results for HELO and MAIL FROM, used if the check does not finish.
    identities: (SpfResult, Option<SpfResult>),
    /// The task that runs iprev and SPF, or `None` if the client's address is unknown.
    envelope: Option<AbortOnDropHandle<(IprevResult, SpfResult, Option<SpfResult>)>>,
    authors: AuthorDomains,
    /// One policy lookup per author domain.
    policies: Vec<AbortOnDropHandle<PolicyAndOrgDomain>>,
    signatures: DkimVerifier,
    arc: ArcVerifier,
    body: BodyHashers,
}

impl Verifier {
    /// Creates a verifier with the default timeout, [`DNS_CHECK_TIMEOUT`].
    pub fn new(resolver: Resolver) -> Verifier {
        Verifier {
            resolver,
            deadline: DNS_CHECK_TIMEOUT,
        }
    }

    /// Overrides the lookup timeout.
    #[must_use]
    pub fn with_timeout(self, deadline: Duration) -> Verifier {
        Verifier { deadline, ..self }
    }

    /// Starts SPF and the reverse lookup, as a task of the current runtime. `helo` is as the client
    /// wrote it; `sender` is `None` for the null sender.
    pub fn begin(&self, client: IpAddr, helo: &str, sender: Option<&Mailbox>) -> Verification {
        let mut verification = self.begin_without_address(helo, sender);
        let client = client.to_canonical();
        let (of_helo, of_sender) = verification.identities.clone();
        let (resolver, limit, helo) = (self.resolver.clone(), self.deadline, helo.to_owned());
        let envelope = tokio::spawn(async move {
            let check =
                |identity| spf::check_with_timeout(&resolver, client, &helo, identity, limit);
            tokio::join!(
                iprev::check_with_timeout(&resolver, client, limit),
                check(of_helo),
                async { Some(check(of_sender?).await) },
            )
        });
        verification.client = client;
        verification.envelope = Some(AbortOnDropHandle::new(envelope));
        verification
    }

    /// Like `begin`, for a client whose address is hidden, as behind source NAT. SPF and iprev are
    /// temperror, so DMARC passes only by DKIM, and is temperror where SPF could have aligned.
    pub fn begin_without_address(&self, helo: &str, sender: Option<&Mailbox>) -> Verification {
        let of_sender = sender.map(|sender| SpfResult::for_sender(&String::from(sender)));
        Verification {
            verifier: self.clone(),
            client: Ipv4Addr::UNSPECIFIED.into(),
            identities: (SpfResult::from_parts("", helo), of_sender),
            envelope: None,
            authors: AuthorDomains::default(),
            policies: Vec::new(),
            signatures: DkimVerifier::default(),
            arc: ArcVerifier::default(),
            body: BodyHashers::default(),
        }
    }
}

impl Verification {
    /// Processes the header block as received, with or without the blank line, and starts key and
    /// policy lookups. Signature expiry is checked against `now_unix_seconds`. The block is not
    /// retained, apart from the fields that an ARC chain signs.
    pub fn process_header(&mut self, block: &[u8], now_unix_seconds: u64) {
        let (resolver, limit) = (&self.verifier.resolver, self.verifier.deadline);
        let fields = header::parse_fields(block);
        self.authors = AuthorDomains::from_fields(&fields);
        let domains = &self.authors.domains;
        let discover = |domain: &String| {
            let (lookups, domain) = (DmarcTreeWalker::new(resolver, limit), domain.clone());
            let search = async move {
                let walk = lookups.walk(&domain).await;
                let found = PolicyDiscovery::from_walk(&lookups, &walk).await;
                (found, walk.organizational_domain())
            };
            AbortOnDropHandle::new(tokio::spawn(search))
        };
        self.policies = domains.iter().map(discover).collect();
        let body = &mut self.body;
        self.signatures =
            DkimVerifier::begin(resolver, limit, &fields, domains, now_unix_seconds, body);
        self.arc = ArcVerifier::begin(resolver, limit, &fields, body);
    }

    /// Processes the next chunk of the body, without dot-stuffing.
    pub fn body(&mut self, piece: &[u8]) {
        self.body.push(piece);
    }

    /// Completes the verification after the last chunk. Takes no longer than the deadline.
    pub async fn finish(self) -> AuthResults {
        // Create the alignment checker first, so that its deadline includes the wait for the other
        // lookups.
        let mut checker =
            AlignmentChecker::with_timeout(&self.verifier.resolver, self.verifier.deadline);
        let body = self.body.finish();
        let dkim = self.signatures.finish(&body).await;
        let arc = self.arc.finish(&body).await;
        let checked = match self.envelope {
            Some(task) => task.await.map_err(|_| LOOKUP_ABORTED_REASON),
            None => Err(UNKNOWN_CLIENT_REASON),
        };
        let (iprev, helo, mail_from) = checked.unwrap_or_else(|reason| {
            let unanswered = |spf: SpfResult| spf.with_error(SpfError::Dns(reason.into()));
            let (helo, mail_from) = self.identities;
            let iprev = IprevResult::without_name(self.client, Outcome::TempError, reason.into());
            (iprev, unanswered(helo), mail_from.map(unanswered))
        });
        let mut results = AuthResults {
            iprev,
            helo,
            mail_from,
            dkim,
            arc,
            dmarc: self.authors.invalid_from_result().into_iter().collect(),
        };
        for (author, policy) in self.authors.domains.into_iter().zip(self.policies) {
            let found = match policy.await {
                Ok((found, organization)) => {
                    checker.cache_organizational_domain(&author, organization);
                    found
                }
                Err(_) => PolicyDiscovery::TempFail(LOOKUP_ABORTED_REASON.into()),
            };
            let judged =
                DmarcResult::evaluate(author, found, results.spf(), &results.dkim, &mut checker)
                    .await;
            results.dmarc.push(judged);
        }
        results.dmarc.sort_by_key(|dmarc| Reverse(dmarc.severity()));
        // Omit DMARC passes unless every From domain passed. A forger can list their own domain
        // next to the forged one, and many filters only search for `dmarc=pass`.
        if results.dmarc().outcome != Outcome::Pass {
            results.dmarc.retain(|dmarc| dmarc.outcome != Outcome::Pass);
        }
        results
    }
}

impl fmt::Debug for Verification {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Verification")
            .field("client", &self.client)
            .field("authors", &self.authors.domains)
            .finish_non_exhaustive()
    }
}
