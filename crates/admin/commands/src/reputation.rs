//! `postroad reputation`: lists senders' bounce and complaint rates, and ends their holds.

use admin_client::actions::action_wording;
use admin_client::connect;
use admin_client::senders::{NO_SENDERS_HINT, SenderRow, end_hold, held_items, load_rows};
use proto::v1::AdminAction;
use reputation::store;
use resource::document::ReputationBody;
use resource::reputation::{Sender, SenderKind};
use rpc::QueueClient;
use serde_json::{Value, json};
use settings::Output;
use settings::reputation::{EndHold, List, ReputationCommand};
use terminal::Failure;
use terminal::out::print_json;
use terminal::table::{sanitize_for_terminal, table};

use crate::queue::action::confirm_description;

/// Returns `spec.reputation` as JSON.
pub fn thresholds_json(it: &ReputationBody) -> Value {
    json!({
        "max_bounce_percent": it.max_bounce_percent,
        "max_complaint_percent": it.max_complaint_percent,
        "min_recipients": it.min_recipients, "min_complaints": it.min_complaints,
        "hold_accounts": it.hold_accounts, "hold_domains": it.hold_domains,
    })
}

/// Runs a `postroad reputation` subcommand.
pub async fn run(command: ReputationCommand) -> Result<(), Failure> {
    match command {
        ReputationCommand::List(settings) => list(settings).await,
        ReputationCommand::Release(hold) => end(hold, AdminAction::Release, true).await,
        ReputationCommand::Drop(it) => end(it.hold, AdminAction::Drop, it.yes).await,
    }
}

async fn list(settings: List) -> Result<(), Failure> {
    let rows = load_rows(&connect(&settings.connection)?, settings.tenant).await?;
    match settings.output {
        Output::Json => print_json(&rows.iter().map(row_json).collect()),
        Output::Table if rows.is_empty() => println!("No senders. {NO_SENDERS_HINT}"),
        Output::Table => {
            let headings = [
                "TENANT",
                "SENDER",
                "RECIPIENTS",
                "BOUNCES",
                "COMPLAINTS",
                "STATE",
                "CAUSE",
            ];
            let cells: Vec<Vec<String>> = rows.iter().map(row_cells).collect();
            print!("{}", table(&headings, &cells));
        }
    }
    Ok(())
}

fn row_cells(row: &SenderRow) -> Vec<String> {
    let (state, cause) = row.state();
    let cells = [
        &row.sender.tenant,
        &row.sender.to_string(),
        &row.day.recipients.to_string(),
        &format!("{:.2}%", row.day.bounce_percent()),
        &format!("{:.2}%", row.day.complaint_percent()),
        state,
        cause,
    ];
    cells.map(sanitize_for_terminal).into()
}

fn row_json(row: &SenderRow) -> Value {
    let hold = row.hold.as_ref();
    json!({
        "tenant": row.sender.tenant, "kind": row.sender.kind.as_str(), "name": row.sender.name,
        "recipients": row.day.recipients, "bounces": row.day.bounces,
        "complaints": row.day.complaints, "bounce_percent": row.day.bounce_percent(),
        "complaint_percent": row.day.complaint_percent(), "over_threshold": row.excess,
        "hold": hold.map(|hold| json!({ "since_ms": hold.since_ms, "cause": hold.cause })),
    })
}

async fn end(settings: EndHold, action: AdminAction, is_confirmed: bool) -> Result<(), Failure> {
    let queue = connect(&settings.connection)?;
    let sender = find_sender(&queue, settings).await?;
    let name = sanitize_for_terminal(&sender.to_string());
    if !is_confirmed {
        let count = held_items(&queue, &sender).await?.len();
        confirm_description(&format!("drop {count} held item(s) of {name}"))?;
    }
    let count = end_hold(&queue, &sender, action).await?;
    let done = action_wording(action).done;
    println!("{name} is no longer held; {count} item(s) {done}");
    Ok(())
}

/// Returns the sender that the flags name. They may differ from its stored name in case, and may
/// omit an account's `@TENANT` suffix.
async fn find_sender(queue: &QueueClient, flags: EndHold) -> Result<Sender, Failure> {
    let (kind, name) = match flags.account {
        Some(name) => (SenderKind::Account, name),
        None => (SenderKind::Domain, flags.domain.unwrap_or_default()),
    };
    let tenant = flags.tenant;
    let known = store::load_senders(queue, Some(&tenant)).await?;
    let find = |name: &str| {
        let mut known = known.keys();
        known.find(|it| it.kind == kind && it.name.eq_ignore_ascii_case(name))
    };
    let found = find(&name).or_else(|| find(&format!("{name}@{tenant}")));
    Ok(found.cloned().unwrap_or(Sender { tenant, kind, name }))
}
