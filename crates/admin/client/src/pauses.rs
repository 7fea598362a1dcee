//! Lists, starts and ends manual pauses of delivery.

use proto::v1::{ManualPause, PauseRequest, PauseResponse};
use rpc::QueueClient;
use settings::pacing::{Pause, Selector};
use terminal::Failure;
use terminal::table::sanitize_for_terminal;

use crate::connection::admin_user_name;

/// Builds the pause for a selector. Returns `None` if the selector is empty.
pub fn pause_from_selector(selector: &Selector) -> Option<ManualPause> {
    let source = selector.source.map(|ip| ip.to_canonical().to_string());
    let pause = ManualPause {
        provider: selector.provider.clone().unwrap_or_default(),
        tenant: selector.tenant.clone().unwrap_or_default(),
        class: selector.class.clone().unwrap_or_default(),
        source_address: source.unwrap_or_default(),
        actor: admin_user_name(),
        ..ManualPause::default()
    };
    (pause_key(&pause) != [""; 4]).then_some(pause)
}

/// Returns the fields that identify a pause.
pub fn pause_key(pause: &ManualPause) -> [&str; 4] {
    [
        &pause.provider,
        &pause.tenant,
        &pause.class,
        &pause.source_address,
    ]
    .map(String::as_str)
}

/// Sends the request and converts a rejection into an error.
pub async fn request_pause(
    client: &QueueClient,
    request: PauseRequest,
) -> Result<PauseResponse, Failure> {
    let answer = client.manage_delivery_pauses(request).await?;
    if answer.refusal.is_empty() {
        Ok(answer)
    } else {
        Err(Failure::Failed(sanitize_for_terminal(&answer.refusal)))
    }
}

/// Builds the request for the flags of `postroad pause`. Without a selection, it lists the pauses.
pub fn pause_request(flags: &Pause) -> PauseRequest {
    let reason = flags.reason.clone().unwrap_or_default();
    PauseRequest {
        pause: pause_from_selector(&flags.selector).map(|pause| ManualPause { reason, ..pause }),
        for_ms: flags.for_ms.unwrap_or(0),
        resume: false,
    }
}
