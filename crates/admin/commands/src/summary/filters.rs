//! Describes milters and block lists as text and JSON.

use resource::{BlockListAction, BlockListSettings, MilterFailure, MilterMail, MilterSettings};
use serde_json::{Value, json};

pub fn describe_milter(milter: &MilterSettings) -> String {
    let message = match milter.mail {
        MilterMail::All => "message",
        MilterMail::Inbound => "inbound message",
        MilterMail::Submitted => "submitted message",
    };
    let outcome = match milter.on_failure {
        MilterFailure::Defer => "deferred",
        MilterFailure::Accept => "accepted",
        MilterFailure::Reject => "rejected",
        MilterFailure::Hold => "held",
    };
    format!(
        "milter {} at {} checks each {message} with a timeout of {} s; if the milter fails, the \
         message is {outcome}",
        milter.name,
        milter.address,
        milter.timeout.as_secs()
    )
}

pub fn milter_json(milter: &MilterSettings) -> Value {
    json!({ "name": &*milter.name, "address": milter.address.to_string(), "mail": milter.mail,
            "on_failure": milter.on_failure, "timeout_seconds": milter.timeout.as_secs() })
}

pub fn describe_block_list(list: &BlockListSettings) -> String {
    let answers: Vec<String> = list.answers.iter().map(ToString::to_string).collect();
    let with = if answers.is_empty() {
        String::new()
    } else {
        format!(" (DNS answers: {})", answers.join(", "))
    };
    let outcome = match list.action {
        BlockListAction::Reject => "rejected",
        BlockListAction::Mark => "accepted with a warning header",
    };
    format!(
        "mail from clients on the DNS block list {}{with} is {outcome}",
        list.zone
    )
}

pub fn block_list_json(list: &BlockListSettings) -> Value {
    json!({ "zone": &*list.zone, "action": list.action, "answers": list.answers })
}
