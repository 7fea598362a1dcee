//! What administrators and tenants do to the relay and to queued mail.

use std::fs;

use anyhow::Result;
use harness::http::Request;

use super::Run;
use crate::finding::Rule;
use crate::model::{items, text};
use crate::names::BANNED;
use crate::plan::{Client, Mail, Recipient};

impl Run<'_> {
    fn queue_id(&self, mark: &str) -> Option<String> {
        self.record.submission(mark)?.answer.id.clone()
    }

    pub(super) fn retry(&mut self) -> Result<()> {
        self.relay.admin("queue retry --all --yes").map(drop)
    }

    pub(super) fn pause(&mut self, domain: &'static str) -> Result<()> {
        self.paused.insert(domain);
        self.relay.admin(&format!("pause {domain}")).map(drop)
    }

    pub(super) fn resume(&mut self, domain: &'static str) -> Result<()> {
        self.paused.remove(domain);
        self.relay.admin(&format!("resume {domain}")).map(drop)
    }

    /// Applies a queue command to a message, which may have left the queue. If no attempt is in
    /// progress, the message must stop at once.
    fn stop_by_command(&mut self, verb: &'static str, mark: &str) -> Result<()> {
        let Some(id) = self.queue_id(mark) else {
            return Ok(());
        };
        let output = self
            .relay
            .run_postroad(&["queue", verb, &id, "--yes", "-o", "json"]);
        let counts: serde_json::Value = serde_json::from_slice(&output.stdout).unwrap_or_default();
        self.note(format!("{verb} {mark}: {counts}"));
        if output.status.success() && counts["marked"] == 0 {
            self.expect_stop(verb, mark, None);
        }
        Ok(())
    }

    pub(super) fn hold(&mut self, mark: &str) -> Result<()> {
        self.stop_by_command("hold", mark)
    }

    pub(super) fn release(&mut self) -> Result<()> {
        self.end_stops("hold");
        self.relay.admin("queue release --all --yes").map(drop)
    }

    pub(super) fn drop_message(&mut self, mark: &str) -> Result<()> {
        self.record.removed.insert(mark.to_owned());
        self.stop_by_command("drop", mark)
    }

    /// Returns whether the `access` of a tenant's account `app` covers the mail of a client.
    fn may_app_see(&self, tenant: &str, client: &Client) -> bool {
        let mut accounts = self.record.configs[self.version()].all("SubmissionAccount");
        let app = accounts.find(|it| (it.tenant(), it.name()) == (tenant, "app"));
        match app.map_or("", |it| text(it.get("access"))) {
            "SendOnly" => false,
            "OwnMail" => {
                matches!(client, Client::Account { tenant: own, name: "app" } if *own == tenant)
            }
            _ => true,
        }
    }

    pub(super) fn cancel(&mut self, mark: &str, tenant: &'static str) -> Result<()> {
        let (Some(id), Some(submission)) = (self.queue_id(mark), self.record.submission(mark))
        else {
            return Ok(());
        };
        let is_owner = submission.mail.client.tenant() == Some(tenant);
        let may_see = self.may_app_see(tenant, &submission.mail.client);
        let key = text(&self.relay.keys(tenant, "app")["api_key"]);
        let ask = |method| {
            let request = Request::new(method, &format!("/v1/messages/{id}")).with_key(key);
            request.send_from("127.0.0.1", self.relay.http_port)
        };
        let (look_up, cancellation) = (ask("GET")?, ask("DELETE")?);
        self.note(format!(
            "{tenant} cancels {mark}: {} {}",
            cancellation.status,
            cancellation.body.trim()
        ));
        for recipient in items(&look_up.json()["recipients"]) {
            self.record
                .views
                .extend(items(&recipient["events"]).map(|event| (tenant, event.clone())));
        }
        if !is_owner && look_up.body.contains("label-") {
            self.find(
                Rule::TenantLeak,
                "look-up",
                &[mark],
                format!("{tenant} got {}", look_up.body),
            );
        }
        if !may_see && (look_up.is_success() || cancellation.is_success()) {
            let detail = format!("a restricted account of {tenant} got {}", look_up.body);
            self.find(Rule::NoEffect, "account-access", &[mark], detail);
        }
        self.record.removed.insert(mark.to_owned());
        if !cancellation.is_success() {
            return Ok(());
        }
        let answer = cancellation.json();
        let mut is_complete = is_owner && answer["incomplete"] != true;
        let mut cancelled = Vec::new();
        for recipient in items(&answer["recipients"]) {
            let address = text(&recipient["address"]);
            match text(&recipient["status"]) {
                "cancelled" => cancelled.push(address),
                "delivered" | "relayed" | "bounced" | "expired" | "suppressed" => {}
                _ => is_complete = false,
            }
        }
        for address in cancelled {
            self.expect_stop("cancellation", mark, Some(address));
            let view = serde_json::json!({"message": id, "recipient": address});
            self.record.views.push((tenant, view));
        }
        if is_complete {
            self.expect_stop("cancellation-of-all", mark, None);
        }
        Ok(())
    }

    /// Suppresses an address, and sends a message to it.
    pub(super) fn suppress(&mut self, tenant: &'static str) -> Result<()> {
        self.relay
            .admin(&format!("suppress add {BANNED} --tenant {tenant}"))?;
        self.record.banning.insert(tenant);
        self.send_to_banned(tenant)
    }

    fn send_to_banned(&mut self, tenant: &'static str) -> Result<()> {
        let mut mail = Mail::new(
            self.next_mark(),
            Client::Network(tenant),
            format!("ok-box@{tenant}.test"),
        );
        mail.recipients.push(Recipient::plain(BANNED.into()));
        self.send_one(&mail)
    }

    /// Follows the manual's procedure. Mail from the internet does not wait for its last command.
    pub(super) fn restore(&mut self, early: &[Mail]) -> Result<()> {
        // A backup has neither the queue nor the history.
        self.drain()?;
        self.relay
            .run(&["backup", "backup.tar.gz", "-f", "resources"])?;
        self.relay.kill();
        for name in ["resources", "data", "spool"] {
            fs::remove_dir_all(self.relay.path(name))?;
        }
        self.relay
            .run(&["restore", "backup.tar.gz", "-f", "resources"])?;
        self.restores += 1;
        self.relay.start(self.version())?;
        for mail in early {
            self.send_one(mail)?;
        }
        self.settle()?;
        let output = self
            .relay
            .run_postroad(&["restore", "backup.tar.gz", "--suppressions"]);
        let printed =
            String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
        self.note(format!(
            "restore: {}: {}",
            output.status,
            printed.replace('\n', " ")
        ));
        // Restarting makes sure that every node has loaded the restored keys.
        self.relay.kill();
        self.relay.start(self.version())?;
        self.answered.clear();
        self.record
            .banning
            .clone()
            .into_iter()
            .try_for_each(|tenant| self.send_to_banned(tenant))
    }
}
