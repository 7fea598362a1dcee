//! What a check comes to.

use crate::Record;

/// What is checked.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Check {
    /// Who may send (RFC 7208).
    Spf,
    /// The record of a signing key (RFC 6376).
    Dkim,
    /// What receivers do with mail that passes neither (RFC 9989).
    Dmarc,
    /// Who takes the domain's mail.
    Mx,
    /// Whether senders must use TLS (RFC 8461).
    MtaSts,
    /// The addresses of the name in EHLO.
    Ehlo,
    /// The name of an address that mail leaves from.
    Ptr,
}

impl Check {
    /// As people call it.
    pub fn as_str(self) -> &'static str {
        match self {
            Check::Spf => "SPF",
            Check::Dkim => "DKIM",
            Check::Dmarc => "DMARC",
            Check::Mx => "MX",
            Check::MtaSts => "MTA-STS",
            Check::Ehlo => "EHLO",
            Check::Ptr => "PTR",
        }
    }
}

/// How it stands; the greater, the worse.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Verdict {
    /// Nothing is to be done.
    Pass,
    /// Mail flows, but something is weak, or was not checked for lack of an input.
    Warn,
    /// A server gave no answer.
    Unknown,
    /// Mail is refused, lost or taken for spam because of it.
    Fail,
}

impl Verdict {
    /// The name of the variant.
    pub fn as_str(self) -> &'static str {
        match self {
            Verdict::Pass => "Pass",
            Verdict::Warn => "Warn",
            Verdict::Unknown => "Unknown",
            Verdict::Fail => "Fail",
        }
    }
}

/// An MTA-STS policy to serve.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PolicyFile {
    /// Where senders fetch it.
    pub url: String,
    /// The whole file.
    pub text: String,
}

/// The result of one check. Its texts quote what strangers published.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Finding {
    /// What was checked.
    pub check: Check,
    /// Of which name or address.
    pub name: String,
    /// How it stands.
    pub verdict: Verdict,
    /// What was found.
    pub found: String,
    /// What to do; `None` exactly for a pass.
    pub remedy: Option<String>,
    /// Records to take out of the zone.
    pub remove: Vec<Record>,
    /// Records to put into it.
    pub publish: Vec<Record>,
    /// A file for the web server.
    pub serve: Option<PolicyFile>,
}

impl Finding {
    pub(crate) fn removing(mut self, records: impl IntoIterator<Item = Record>) -> Finding {
        self.remove.extend(records);
        self
    }

    /// A record that would be removed and published again stays where it is.
    pub(crate) fn publishing(mut self, records: impl IntoIterator<Item = Record>) -> Finding {
        for record in records {
            match self.remove.iter().position(|other| *other == record) {
                Some(at) => drop(self.remove.remove(at)),
                None => self.publish.push(record),
            }
        }
        self
    }
}

/// A check and the name that it is about: makes its finding.
#[derive(Clone, Copy)]
pub(crate) struct FindingBuilder<'a>(pub Check, pub &'a str);

impl FindingBuilder<'_> {
    pub(crate) fn pass(self, found: impl Into<String>) -> Finding {
        self.finding(Verdict::Pass, found.into(), None)
    }

    pub(crate) fn warn(self, found: impl Into<String>, remedy: impl Into<String>) -> Finding {
        self.fault(Verdict::Warn, found, remedy)
    }

    pub(crate) fn fail(self, found: impl Into<String>, remedy: impl Into<String>) -> Finding {
        self.fault(Verdict::Fail, found, remedy)
    }

    /// The DNS gave no answer.
    pub(crate) fn unknown(self, reason: &str) -> Finding {
        let remedy = "Try again, or ask another name server with --resolver.";
        self.fault(Verdict::Unknown, format!("no answer: {reason}"), remedy)
    }

    pub(crate) fn fault(
        self,
        verdict: Verdict,
        found: impl Into<String>,
        remedy: impl Into<String>,
    ) -> Finding {
        self.finding(verdict, found.into(), Some(remedy.into()))
    }

    fn finding(self, verdict: Verdict, found: String, remedy: Option<String>) -> Finding {
        Finding {
            check: self.0,
            name: self.1.to_owned(),
            verdict,
            found,
            remedy,
            remove: Vec::new(),
            publish: Vec::new(),
            serve: None,
        }
    }
}
