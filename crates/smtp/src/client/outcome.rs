//! What replies become for a recipient; what they mean says `meaning`.

use mail::code::report;
use mail::{EnhancedCode, Reply};

use crate::client::meaning::{FailureScope, NextHop};
use crate::client::types::{Failure, RecipientOutcome, Stage, Verdict};

impl Stage {
    /// For people: when something happened.
    pub fn during(self) -> &'static str {
        match self {
            Stage::Greeting => "before the greeting",
            Stage::Hello => "after EHLO",
            Stage::StartTls => "while TLS was set up",
            Stage::Auth => "while we logged in",
            Stage::Idle => "while the connection stood idle",
            Stage::Mail => "after MAIL",
            Stage::Rcpt => "after RCPT",
            Stage::Data => "after DATA",
            Stage::Body => "while content was sent",
            Stage::FinalDot => "after the end of content (it may have been delivered)",
            Stage::Quit => "after QUIT",
        }
    }
}

impl Verdict {
    /// 5yz fails for good where it is about the message (RFC 5321 4.2.1). Everything else that is no success comes again.
    fn from_rejection(reply: &Reply, about: FailureScope) -> Verdict {
        match reply.is_permanent() && about == FailureScope::Message {
            true => Verdict::Failed,
            false => Verdict::Deferred,
        }
    }

    /// The next hop's enhanced code with the class of the verdict: who read 5 of mail that waits would give up its recipient
    /// (RFC 3463 section 2). X.0.0 where it gave none (section 3.1: undefined).
    fn enhanced(self, reply: &Reply, stage: Stage) -> EnhancedCode {
        let class = match self {
            Verdict::Delivered => 2,
            Verdict::Deferred => 4,
            Verdict::Failed => 5,
        };
        // A success where none was due is no success of anything.
        match reply.enhanced.filter(|code| code.class != 2 || class == 2) {
            Some(code) => EnhancedCode { class, ..code },
            None if stage == Stage::Greeting => report::NOT_ACCEPTING,
            None => EnhancedCode::new(class, 0, 0),
        }
    }
}

impl Failure {
    /// The next hop's own words.
    pub(super) fn from_reply(reply: Reply, stage: Stage, hop: NextHop) -> Failure {
        let about = match reply.is_success() {
            true => FailureScope::Session,
            false => FailureScope::classify(&reply, stage, hop),
        };
        Failure::with_scope(reply, stage, about)
    }

    /// The same, if it is known what they are about.
    pub(super) fn with_scope(reply: Reply, stage: Stage, about: FailureScope) -> Failure {
        let verdict = Verdict::from_rejection(&reply, about);
        Failure {
            stage,
            verdict,
            scope: about,
            enhanced: verdict.enhanced(&reply, stage),
            text: reply.text.replace('\n', " "),
            reply: Some(reply),
        }
    }

    /// The same for one recipient.
    pub(super) fn outcome(&self, ambiguous: bool) -> RecipientOutcome {
        RecipientOutcome {
            verdict: self.verdict,
            scope: self.scope,
            reply: self.reply.clone(),
            enhanced: self.enhanced,
            text: self.text.clone(),
            stage: self.stage,
            ambiguous,
        }
    }
}

impl RecipientOutcome {
    /// What a reply means for one recipient.
    pub(super) fn from_reply(reply: &Reply, stage: Stage, hop: NextHop) -> RecipientOutcome {
        if !reply.is_success() {
            return Failure::from_reply(reply.clone(), stage, hop).outcome(false);
        }
        RecipientOutcome {
            verdict: Verdict::Delivered,
            scope: FailureScope::Message,
            enhanced: Verdict::Delivered.enhanced(reply, stage),
            text: reply.text.replace('\n', " "),
            reply: Some(reply.clone()),
            stage,
            ambiguous: false,
        }
    }
}
