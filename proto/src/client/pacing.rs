//! The service Pacing, which the control group's leader answers: shares of limits, pauses, and what holds mail back.

use std::time::Duration;

use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Status, Streaming};

use super::route::Channel;
use super::{CallError, QueueClient};
use crate::tls::MESSAGE_BYTES_MAX;
use crate::v1::pacing_client::PacingClient as Stub;
use crate::v1::{PauseRequest, PauseResponse, ShareAnswer, ShareReport, WhyRequest, WhyResponse};

/// Reports that wait to be written. Each names all of a node's demand, so a longer backlog would only be out of date.
const REPORTS_WAITING_MAX: usize = 64;
/// How long a node may take to open a Share stream. Limited mail waits meanwhile, so the next node is tried soon.
const OPEN_TIMEOUT: Duration = Duration::from_secs(2);

impl QueueClient {
    /// Pauses or resumes mail, or only lists the pauses. The caller must look at the answer's `access_error`.
    ///
    /// # Errors
    /// Nobody answered, the caller may not ask, or the queue nodes are too old.
    pub async fn pause(&self, request: PauseRequest) -> Result<PauseResponse, CallError> {
        let call = |channel| {
            let request = request.clone();
            async move { stub(channel).pause(request).await.map_err(explain_old_node) }
        };
        self.call_control_leader(call, |answer| answer.not_leader.as_ref())
            .await
    }

    /// What holds back the mail for a destination, as each delivery node sees it.
    ///
    /// # Errors
    /// Nobody answered, the caller may not ask, or the queue nodes are too old.
    pub async fn explain_delay(&self, request: WhyRequest) -> Result<WhyResponse, CallError> {
        let call = |channel| {
            let request = request.clone();
            async move { stub(channel).why(request).await.map_err(explain_old_node) }
        };
        self.call_control_leader(call, |answer| answer.not_leader.as_ref())
            .await
    }

    /// Opens a Share stream to a queue node. `first` goes out with the call itself. Dropping the sender ends the stream in
    /// order; dropping the answers breaks it.
    ///
    /// # Errors
    /// The node's own status, unchanged: `Unimplemented` means that it is too old. `Unavailable` if it does not answer in time.
    pub async fn shares(
        &self,
        address: &str,
        first: ShareReport,
    ) -> Result<(mpsc::Sender<ShareReport>, Streaming<ShareAnswer>), Status> {
        let node = self
            .inner
            .nodes
            .get(address)
            .map_err(Status::invalid_argument)?;
        let (report, reports) = mpsc::channel(REPORTS_WAITING_MAX);
        // The first of REPORTS_WAITING_MAX places, and the receiver is in scope.
        let _ = report.try_send(first);
        let mut stub = stub(node.link.channel.clone());
        let opened = tokio::time::timeout(OPEN_TIMEOUT, stub.share(ReceiverStream::new(reports)));
        let answers = opened.await.map_err(|_| {
            Status::unavailable(format!(
                "{address} gave no Share stream for {} s",
                OPEN_TIMEOUT.as_secs()
            ))
        })??;
        Ok((report, answers.into_inner()))
    }

    /// Where to look for the control group's leader in the try number `attempt`: the known leader in even turns, else the next
    /// of all nodes.
    pub fn control_candidate(&self, attempt: usize) -> String {
        self.control_address(attempt)
    }
}

fn stub(channel: Channel) -> Stub<Channel> {
    Stub::new(channel).max_decoding_message_size(MESSAGE_BYTES_MAX)
}

/// The code stays, so the call is not tried again.
fn explain_old_node(status: Status) -> Status {
    match status.code() {
        Code::Unimplemented => Status::unimplemented(
            "the queue node's program is too old for `pause`, `resume` and `why`; upgrade the queue nodes",
        ),
        _ => status,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::client::is_permanent;

    #[test]
    fn old_node_error_is_explained_and_permanent() {
        let old = explain_old_node(Status::unimplemented(""));
        assert!(is_permanent(&old) && old.message().ends_with("upgrade the queue nodes"));
        let other = explain_old_node(Status::unavailable("it starts"));
        assert_eq!(other.message(), "it starts");
    }
}
