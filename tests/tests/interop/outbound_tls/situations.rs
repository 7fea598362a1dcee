//! TLS policies and certificates of receiving domains, with the expected outcome of mail to each.

use MxCertificateKind::{Expired, OtherName, UnknownCa, Valid};
use TlsDeliveryOutcome::{Clear, Encrypted, Verified, Waits};

pub const SIGNED_ZONE: &str = "signed.test";
pub const UNSIGNED_ZONE: &str = "plain.test";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TlsDeliveryOutcome {
    /// Delivered over TLS, with the host authenticated.
    Verified,
    /// Delivered over unauthenticated TLS.
    Encrypted,
    Clear,
    /// Deferred and not delivered.
    Waits,
}

/// The certificate that the MX host presents.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MxCertificateKind {
    Valid,
    /// Issued by an untrusted CA, like all certificates of domains without an MTA-STS policy.
    UnknownCa,
    /// Issued for `other.test`.
    OtherName,
    Expired,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TlsaRecordSetup {
    Absent,
    /// A record with this usage, selector and matching type, for the host's own chain.
    Matching(u8, u8, u8),
    /// A `3 1 1` record for another key.
    Other,
    /// Two `3 1 1` records: one for another key and one for the host's key.
    Rollover,
    /// The record's zone fails DNSSEC validation.
    Bogus,
}

/// An MTA-STS policy, and how it is published.
#[derive(Clone, Copy, Debug)]
pub struct MtaStsPolicySetup {
    pub mode: &'static str,
    /// The policy's `mx` pattern. `DOMAIN` is replaced with the test domain, whose MX host is
    /// `mx.in.DOMAIN`.
    pub mx: &'static str,
    pub txt_records: u8,
    /// Whether the policy host's certificate is valid for its name.
    pub is_authentic: bool,
}

#[derive(Clone, Copy, Debug)]
pub struct TlsScenario {
    pub label: &'static str,
    pub zone: &'static str,
    /// The certificate that the MX host presents, or `None` if it offers no STARTTLS.
    pub certificate: Option<MxCertificateKind>,
    pub tlsa: TlsaRecordSetup,
    pub policy: Option<MtaStsPolicySetup>,
    pub verdict: TlsDeliveryOutcome,
    /// The expected outcome when Postfix is the sender, if it is known to differ from Postroad's.
    pub postfix: Option<TlsDeliveryOutcome>,
}

pub fn dane_scenarios() -> Vec<TlsScenario> {
    let one = |label, certificate, tlsa, verdict| TlsScenario {
        label,
        zone: SIGNED_ZONE,
        certificate,
        tlsa,
        policy: None,
        verdict,
        postfix: None,
    };
    let (ee, ta, pkix) = (
        TlsaRecordSetup::Matching(3, 1, 1),
        TlsaRecordSetup::Matching(2, 0, 1),
        TlsaRecordSetup::Matching(1, 1, 1),
    );
    let private = Some(UnknownCa);
    vec![
        one("ee", private, ee, Verified),
        // RFC 7672 3.1.1: DANE-EE ignores names and expiry dates.
        one("ee-other-name", Some(OtherName), ee, Verified),
        one(
            "ee-expired",
            Some(Expired),
            TlsaRecordSetup::Matching(3, 0, 2),
            Verified,
        ),
        one("ee-other-key", private, TlsaRecordSetup::Other, Waits),
        one("ee-rollover", private, TlsaRecordSetup::Rollover, Verified),
        one("ee-no-starttls", None, ee, Waits),
        one("ta", private, ta, Verified),
        one("ta-other-name", Some(OtherName), ta, Waits),
        one("ta-expired", Some(Expired), ta, Waits),
        // RFC 7672 2.2: unusable records still demand TLS.
        one("pkix", private, pkix, Encrypted),
        one("pkix-no-starttls", None, pkix, Waits),
        one("bogus", private, TlsaRecordSetup::Bogus, Waits),
        one("no-record", None, TlsaRecordSetup::Absent, Clear),
        TlsScenario {
            zone: UNSIGNED_ZONE,
            ..one("unsigned", None, ee, Clear)
        },
    ]
}

pub fn mta_sts_scenarios() -> Vec<TlsScenario> {
    let one = |label, certificate, policy, verdict| TlsScenario {
        label,
        zone: UNSIGNED_ZONE,
        certificate,
        tlsa: TlsaRecordSetup::Absent,
        policy: Some(policy),
        verdict,
        postfix: None,
    };
    let enforce = MtaStsPolicySetup {
        mode: "enforce",
        mx: "mx.in.DOMAIN",
        txt_records: 1,
        is_authentic: true,
    };
    let mode = |mode| MtaStsPolicySetup { mode, ..enforce };
    let mx = |mx| MtaStsPolicySetup { mx, ..enforce };
    let records = |txt_records| MtaStsPolicySetup {
        txt_records,
        ..enforce
    };
    let forged = MtaStsPolicySetup {
        is_authentic: false,
        ..enforce
    };
    let lenient = |situation| TlsScenario {
        postfix: Some(Verified),
        ..situation
    };
    vec![
        one("enforce", Some(Valid), enforce, Verified),
        one("wildcard", Some(Valid), mx("*.in.DOMAIN"), Verified),
        one("not-listed", Some(Valid), mx("other.test"), Waits),
        one("other-name", Some(OtherName), enforce, Waits),
        one("expired", Some(Expired), enforce, Waits),
        one("unknown-ca", Some(UnknownCa), enforce, Waits),
        one("no-starttls", None, enforce, Waits),
        one("testing", Some(UnknownCa), mode("testing"), Encrypted),
        one("testing-no-starttls", None, mode("testing"), Clear),
        one("mode-none", None, mode("none"), Clear),
        one("no-record", None, records(0), Clear),
        one("two-records", None, records(2), Clear),
        one("forged-policy-host", None, forged, Clear),
        // RFC 8461 4.1: `*` matches one label. The resolver turns it into a Postfix pattern that
        // matches any number.
        lenient(one(
            "wildcard-two-labels",
            Some(Valid),
            mx("*.DOMAIN"),
            Waits,
        )),
        // RFC 8461 4.1: the MX host name must be listed. Postfix checks only the certificate's
        // name.
        lenient(one(
            "only-name-listed",
            Some(OtherName),
            mx("other.test"),
            Waits,
        )),
    ]
}
