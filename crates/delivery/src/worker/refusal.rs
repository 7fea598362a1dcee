//! What a host's replies teach about it; above all, refusals that are about how this relay is set up: they return no mail, and a
//! person must hear of them.

use mail::Reply;
use smtp::client::{About, Failure, Outcome};

use super::Worker;
use crate::attempt::{self, Work};
use crate::clock::now;
use crate::route::Hop;

impl Worker {
    /// The host answered a transaction.
    pub(super) fn learn(&mut self, work: &Work, outcome: &Outcome, hop: &Hop) {
        let said = work.handout.recipients.iter().zip(&outcome.recipients);
        let said = said.filter(|(_, said)| said.reply.is_some());
        let (of_us, of_mail): (Vec<_>, Vec<_>) = said.partition(|(_, r)| r.about == About::Setup);
        if let Some((to, refused)) = of_us.first() {
            self.complain(hop, refused.reply.as_ref(), &refused.text, &to.address);
        }
        (self.refused, self.judged) = (!of_us.is_empty(), !of_mail.is_empty());
        if self.judged && !self.is_slowed {
            if self.next_hop.succeeded(attempt::is_taken(outcome), now()) {
                self.parts.connections.start(&self.next_hop);
            }
            self.parts.notices.retry(self.next_hop.release());
        }
    }

    /// No session came about.
    pub(super) fn learn_from(&self, failure: &Failure, hop: &Hop) {
        if failure.about == About::Setup {
            self.complain(hop, failure.reply.as_ref(), &failure.text, "");
        }
    }

    /// Every host refused this relay with mail of that tenant to that destination. One tenant's mistake stops nobody else's mail; where
    /// several meet it, or nobody else has any, the rest need not ask.
    pub(super) fn hold_back(&mut self, (tenant, destination): (String, String)) {
        let pause = (self.next_hop).refused((&tenant, &destination), now(), rand::random());
        if let Some((pause, is_whole)) = pause {
            self.parts
                .dispatcher
                .say_busy(&self.next_hop, &destination, &pause);
            if is_whole {
                self.hand_back(&pause);
            }
        }
    }

    /// `to`: whose mail it was said of.
    fn complain(&self, hop: &Hop, reply: Option<&Reply>, text: &str, to: &str) {
        let code = reply.map_or(0, |reply| reply.code);
        metrics::counter!("postroad_setup_refusals_total", "code" => code.to_string()).increment(1);
        if self.next_hop.complains(now()) {
            let text = self.parts.configured.log_addresses().of_reply(text, to);
            tracing::warn!(
                host = hop.host,
                address = %hop.address,
                reply = format_args!("{code} {text}"),
                "the next hop refuses this relay, not the mail, which waits: correct how the relay is set up, or the next hop"
            );
        }
    }
}
