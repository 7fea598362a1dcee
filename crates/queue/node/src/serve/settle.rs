//! The Settle gRPC stream, on which delivery nodes report the results of delivery attempts.

use futures::TryStreamExt;
use proto::v1;
use queue::{ItemDeliveryReport, LeaseSessionId, LeaseToken};
use replica::wire::log::{WireError, item_id_from_wire, result_from_wire};
use rpc::client::RpcMessageStream;
use tokio::sync::mpsc::{self, UnboundedSender};
use tonic::Status;

use super::{BatchedResponseStream, GrpcServices, SettleResponseStream};
use crate::event::{DeliveryResultCall, SettleResponder, StateThreadEvent};

impl GrpcServices {
    pub(super) fn settle_stream(
        &self,
        frames: RpcMessageStream<v1::SettleFrame>,
    ) -> SettleResponseStream {
        let (to, answers) = mpsc::unbounded_channel();
        let services = self.clone();
        tokio::spawn(async move {
            if let Err(status) = services.read_settle_requests(frames, to).await {
                tracing::debug!(%status, "the connection on which a delivery node reports \
                 delivery results ended with an error");
            }
        });
        BatchedResponseStream {
            answers,
            frame: |answers| v1::SettleAnswers { answers },
        }
    }

    async fn read_settle_requests(
        self,
        mut frames: RpcMessageStream<v1::SettleFrame>,
        to: UnboundedSender<v1::SettleAnswer>,
    ) -> Result<(), Status> {
        while let Some(frame) = frames.try_next().await? {
            let mut calls = Vec::with_capacity(frame.requests.len());
            for request in frame.requests {
                let permit = self.settle_permits.clone().acquire_owned().await;
                let permit =
                    permit.map_err(|_| Status::unavailable("the queue node is shutting down"))?;
                let (shard, id) = (request.shard, request.request);
                let item = parse_settle_request(request)
                    .map_err(|e| Status::invalid_argument(e.to_string()))?;
                calls.push(DeliveryResultCall {
                    shard,
                    item,
                    reply: SettleResponder {
                        request: id,
                        to: to.clone(),
                        permit: Some(permit),
                    },
                });
            }
            let _ = self.mailboxes.state.send(StateThreadEvent::Settles(calls));
        }
        Ok(())
    }
}

fn parse_settle_request(request: v1::SettleRequest) -> Result<ItemDeliveryReport, WireError> {
    let forward = request.results.iter().find(|it| !it.forward_to.is_empty());
    let forward = forward.map(|result| {
        Box::new(queue::Forward {
            to: result.forward_to.as_str().into(),
            items: Vec::new(),
        })
    });
    let results = request
        .results
        .into_iter()
        .map(result_from_wire)
        .collect::<Result<_, _>>()?;
    Ok(ItemDeliveryReport {
        item: item_id_from_wire(request.item)?,
        token: LeaseToken(request.token),
        session: LeaseSessionId(request.session),
        release: request.release,
        results,
        retry_at: None,
        give_up: false,
        reports: Vec::new(),
        forward,
    })
}
