//! The Settle gRPC stream, on which delivery nodes report the results of delivery attempts.

use futures::TryStreamExt;
use proto::v1;
use queue::{LeaseSessionId, LeaseToken, SettleItem};
use replica::wire::log::{WireError, item_ref, result_from_wire};
use rpc::client::FrameStream;
use tokio::sync::mpsc::{self, UnboundedSender};
use tonic::Status;

use super::{BatchedStream, Services, SettleAnswers};
use crate::event::{SettleCall, SettleReply, StateEvent};

impl Services {
    pub(super) fn settle_stream(&self, frames: FrameStream<v1::SettleFrame>) -> SettleAnswers {
        let (to, answers) = mpsc::unbounded_channel();
        let services = self.clone();
        tokio::spawn(async move {
            if let Err(status) = services.read_settle_requests(frames, to).await {
                tracing::debug!(%status, "a Settle stream ended");
            }
        });
        BatchedStream {
            answers,
            frame: |answers| v1::SettleAnswers { answers },
        }
    }

    async fn read_settle_requests(
        self,
        mut frames: FrameStream<v1::SettleFrame>,
        to: UnboundedSender<v1::SettleAnswer>,
    ) -> Result<(), Status> {
        while let Some(frame) = frames.try_next().await? {
            let mut calls = Vec::with_capacity(frame.requests.len());
            for request in frame.requests {
                let permit = self.settle_permits.clone().acquire_owned().await;
                let permit =
                    permit.map_err(|_| Status::unavailable("this node is shutting down"))?;
                let (shard, id) = (request.shard, request.request);
                let item = parse_settle_request(request)
                    .map_err(|e| Status::invalid_argument(e.to_string()))?;
                calls.push(SettleCall {
                    shard,
                    item,
                    reply: SettleReply {
                        request: id,
                        to: to.clone(),
                        permit: Some(permit),
                    },
                });
            }
            let _ = self.mailboxes.state.send(StateEvent::Settles(calls));
        }
        Ok(())
    }
}

fn parse_settle_request(request: v1::SettleRequest) -> Result<SettleItem, WireError> {
    let results = request
        .results
        .into_iter()
        .map(result_from_wire)
        .collect::<Result<_, _>>()?;
    Ok(SettleItem {
        item: item_ref(request.item)?,
        token: LeaseToken(request.token),
        session: LeaseSessionId(request.session),
        release: request.release,
        results,
        retry_at: None,
        give_up: false,
        reports: Vec::new(),
    })
}
