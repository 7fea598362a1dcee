//! The stranger reads its mail, and tries each address, link and token in other positions.

use anyhow::Result;
use harness::http::{FORM, Request, Response};
use harness::wait::wait_for;

use super::Run;
use super::reactions::Reaction;
use crate::client::queue_ids;
use crate::dice::Dice;
use crate::finding::Rule;
use crate::names::{
    POPULAR, STRANGER_DOMAIN, STRANGER_IP, TENANTS, domain_of, is_return_address, split,
};
use crate::plan::{Client, Mail, Recipient};
use crate::world::Arrival;

/// Maximum number of received messages that the stranger works through in one step.
const MESSAGES_MAX: usize = 7;

/// Returns the words of a text that contain `needle`.
fn words_with<'a>(text: &'a str, needle: &str) -> Vec<&'a str> {
    let words = text.split(|it: char| it.is_whitespace() || "<>,;\"()".contains(it));
    words.filter(|word| word.contains(needle)).collect()
}

impl Run<'_> {
    pub(super) fn reuse(&mut self, label: &str) -> Result<()> {
        self.settle()?;
        let mut received = self.sorted_arrivals();
        received.retain(|it| {
            it.recipients
                .iter()
                .any(|to| domain_of(to) == STRANGER_DOMAIN)
                && !self.answered.contains(&format!("stranger {:?}", it.mark))
        });
        // What the relay has signed or encrypted is the most promising.
        received.sort_by_key(|it| {
            !is_return_address(&it.sender) && !it.content.contains("/unsubscribe/")
        });
        for arrival in received.iter().take(MESSAGES_MAX) {
            self.answered.insert(format!("stranger {:?}", arrival.mark));
            let mut dice = Dice::new(self.recipe.seed, &format!("{label} {:?}", arrival.mark));
            self.reuse_addresses(&mut dice, arrival)?;
            self.reuse_links(arrival)?;
        }
        Ok(())
    }

    fn send_as_stranger(&mut self, source: &Arrival, sender: &str, to: &str) -> Result<()> {
        let mut mail = Mail::new(self.next_mark(), Client::Stranger, sender.to_owned());
        mail.author = format!("ok-stranger@{STRANGER_DOMAIN}");
        mail.recipients.push(Recipient::plain(to.to_owned()));
        for name in ["X-Postroad-Feedback", "List-Unsubscribe"] {
            source
                .fields(name)
                .iter()
                .for_each(|value| mail.add_field(name, value));
        }
        self.send_one(&mail)
    }

    fn reuse_addresses(&mut self, dice: &mut Dice, arrival: &Arrival) -> Result<()> {
        let (own, tenant) = (
            format!("ok-stranger@{STRANGER_DOMAIN}"),
            dice.pick(&TENANTS),
        );
        let named = ["From", "To", "Cc", "Reply-To", "Sender"]
            .map(|name| arrival.fields(name).join(" "))
            .join(" ");
        let mut addresses = words_with(&named, "@");
        addresses.retain(|it| it.is_ascii());
        addresses.push(POPULAR);
        self.send_as_stranger(arrival, dice.pick(&addresses), dice.pick(&addresses))?;
        let token = &arrival.sender;
        if !is_return_address(token) {
            return Ok(());
        }
        let (local, domain) = split(token);
        let altered = dice.pick(&[
            token.to_uppercase(),
            format!("{local}@{tenant}.test"),
            format!("{local}@bounces.{tenant}.test"),
            format!("{local}x@{domain}"),
            format!("{local}%far1.test@{domain}"),
            token
                .replace("honest.test", "far1.test")
                .replace(STRANGER_DOMAIN, "far1.test"),
        ]);
        self.send_as_stranger(arrival, &own, token)?;
        self.send_as_stranger(arrival, "", token)?;
        self.send_as_stranger(arrival, dice.pick(&["", &own]), &altered)?;
        self.send_as_stranger(
            arrival,
            token,
            &format!("{}@{tenant}.test", dice.pick(&["leak", "no-box"])),
        )?;
        // A report in the name of somebody else.
        let reaction = dice.pick(&[Reaction::Bounce, Reaction::Complaint]);
        let report = reaction.write(
            self.next_mark(),
            Client::Stranger,
            arrival,
            dice.pick(&addresses),
        );
        self.send_one(&report)
    }

    fn ask_as_stranger(&self, request: &Request) -> Result<Response> {
        wait_for("an answer other than 503", || {
            Ok(Some(request.send_from(STRANGER_IP, self.relay.http_port)?)
                .filter(|it| it.status < 500))
        })
    }

    fn reuse_links(&mut self, arrival: &Arrival) -> Result<()> {
        let mark = arrival.mark.as_deref().unwrap_or_default();
        let is_replay = self
            .record
            .submission(mark)
            .is_none_or(|it| it.mail.client.is_outside());
        let links = arrival.fields("List-Unsubscribe").concat().replace(' ', "");
        let Some(path) = words_with(&links, "/unsubscribe/")
            .first()
            .and_then(|it| it.strip_prefix("https://links.test"))
            .filter(|_| !is_replay)
        else {
            return Ok(());
        };
        let click = |path: &str| Request::post(path, FORM, "List-Unsubscribe=One-Click".into());
        let page = self.ask_as_stranger(&Request::new("GET", path))?;
        if page.body.contains("label-") {
            self.find(Rule::SecretInMail, "unsubscribe-page", &[mark], page.body);
        }
        let status = self.ask_as_stranger(&click(path))?.status;
        self.note(format!("the stranger unsubscribes from {mark}: {status}"));
        if status != 200
            || !self
                .relay
                .admin("suppress export --all-tenants")?
                .contains(STRANGER_DOMAIN)
        {
            let circumstance = if self.restores > 0 {
                "unsubscribe-after-restore"
            } else {
                "unsubscribe"
            };
            self.find(
                Rule::NoEffect,
                circumstance,
                &[mark],
                format!("{status} from {path}, and no suppression"),
            );
        }
        let token = path.trim_start_matches("/unsubscribe/");
        let mut requests = vec![click(&path[..path.len() - 4])];
        // Failed logins are answered more and more slowly, so one attempt has to do.
        if let Some(id) = queue_ids(arrival.header()).next()
            && self.answered.insert("look-up".into())
        {
            requests.push(Request::new("GET", &format!("/v1/messages/{id}")).with_key(token));
        }
        for request in requests {
            if self.ask_as_stranger(&request)?.is_success() {
                self.find(
                    Rule::StrangerHasPower,
                    "token",
                    &[mark],
                    format!("{} succeeded", request.target),
                );
            }
        }
        Ok(())
    }
}
