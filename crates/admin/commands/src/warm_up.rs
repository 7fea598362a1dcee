//! `postroad warm-up`: shows the progress of new source addresses at each provider.

use admin_client::connect;
use events::text::format_future_time;
use proto::v1::{WarmUpHold, WarmUpStatus, WhyRequest};
use serde_json::{Value, json};
use settings::Output;
use settings::pacing::WarmUp;
use terminal::Failure;
use terminal::out::print_json;
use terminal::table::{sanitize_for_terminal, table};
use util::clock::unix_ms;

/// Runs `postroad warm-up`.
///
/// # Errors
/// Fails if the queue cannot be reached.
pub async fn run(settings: WarmUp) -> Result<(), Failure> {
    // Every `Why` response lists all warm-ups. The request sets `names` because that kind of
    // request needs no destination.
    let request = WhyRequest {
        names: true,
        ..WhyRequest::default()
    };
    let client = connect(&settings.connection)?;
    let mut all = client.explain_delay(request).await?.warm_ups;
    all.sort_by(|a, b| (&a.source_address, &a.provider).cmp(&(&b.source_address, &b.provider)));
    match settings.output {
        Output::Json => print_json(&json!({ "warm_ups": Vec::from_iter(all.iter().map(to_json)) })),
        Output::Table => print!("{}", format_table(&all, unix_ms())),
    }
    Ok(())
}

fn format_table(all: &[WarmUpStatus], now: u64) -> String {
    if all.is_empty() {
        return "no source address with warmUp has sent mail in the last 30 days\n".into();
    }
    let row = |status: &WarmUpStatus| {
        let results = status.results.unwrap_or_default();
        let count = |count: u32| match status.allowance {
            0 => "-".to_owned(),
            _ => count.to_string(),
        };
        vec![
            sanitize_for_terminal(&status.source_address),
            sanitize_for_terminal(&status.provider),
            status.describe_step(),
            count(status.allowance),
            count(status.used),
            count(results.delivered),
            count(results.deferred),
            match status.more_at_ms {
                0 => "-".to_owned(),
                at => format_future_time(at.max(now), now),
            },
        ]
    };
    let heading = [
        "ADDRESS",
        "PROVIDER",
        "PROGRESS",
        "ALLOWANCE",
        "USED",
        "DELIVERED",
        "DEFERRED",
        "MORE AT",
    ];
    table(&heading, &Vec::from_iter(all.iter().map(row)))
}

fn to_json(status: &WarmUpStatus) -> Value {
    let results = status.results.unwrap_or_default();
    let held_by = match status.hold() {
        WarmUpHold::Unspecified => None,
        WarmUpHold::Deferrals => Some("deferrals"),
        WarmUpHold::LowVolume => Some("low_volume"),
    };
    json!({
        "address": status.source_address,
        "provider": status.provider,
        "completed_steps": status.completed_steps,
        "steps": status.steps,
        "held_by": held_by,
        "allowance": (status.allowance > 0).then_some(status.allowance),
        "used": status.used,
        "delivered": results.delivered,
        "deferred": results.deferred,
        "more_at_ms": (status.more_at_ms > 0).then_some(status.more_at_ms),
    })
}
