//! `SendEmail` of the Amazon SES API v2, which uses JSON.

use bytes::Bytes;
use http::{HeaderMap, HeaderValue, Response, StatusCode};
use message::Ulid;
use message::labels::{Labels, TAGS_MAX};
use serde::Deserialize;
use serde_json::json;

use super::fields::{
    Feature, Presence, add_named_tag, items, missing, non_empty, parse_addresses, parse_json,
};
use super::{Endpoint, ses};
use crate::json::{self, List, Object, Text};
use crate::limits::{ATTACHMENTS_MAX, HEADERS_MAX, RECIPIENTS_MAX, REPLY_TO_MAX};
use crate::{
    Address, ApiError, Attachment, AttachmentData, Body, Context, Draft, Outgoing, RawEnvelope,
    SendEndpoint, SendRequest,
};

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase", deny_unknown_fields)]
struct SendEmail<'a> {
    #[serde(borrow)]
    from_email_address: Option<Text<'a>>,
    destination: Option<Object<Destination<'a>>>,
    reply_to_addresses: Option<List<Text<'a>, REPLY_TO_MAX>>,
    feedback_forwarding_email_address: Option<Text<'a>>,
    content: Object<Content<'a>>,
    email_tags: Option<List<Object<NameValue<'a>>, TAGS_MAX>>,
    configuration_set_name: Option<Text<'a>>,
    configuration_overrides: Option<Object<Overrides>>,
    #[serde(default)]
    list_management_options: Presence,
    #[serde(default)]
    tenant_name: Presence,
    #[serde(default)]
    endpoint_id: Presence,
    // The ARNs only authorize the use of an address, which the account's senders do here.
    #[serde(rename = "FromEmailAddressIdentityArn")]
    _from_arn: Option<Text<'a>>,
    #[serde(rename = "FeedbackForwardingEmailAddressIdentityArn")]
    _feedback_arn: Option<Text<'a>>,
}

#[derive(Default, Deserialize)]
#[serde(deny_unknown_fields)]
struct Destination<'a> {
    #[serde(borrow, rename = "ToAddresses")]
    to: Option<List<Text<'a>, RECIPIENTS_MAX>>,
    #[serde(rename = "CcAddresses")]
    cc: Option<List<Text<'a>, RECIPIENTS_MAX>>,
    #[serde(rename = "BccAddresses")]
    bcc: Option<List<Text<'a>, RECIPIENTS_MAX>>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase", deny_unknown_fields)]
struct Content<'a> {
    #[serde(borrow)]
    simple: Option<Object<Simple<'a>>>,
    raw: Option<Object<Raw<'a>>>,
    #[serde(default)]
    template: Presence,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase", deny_unknown_fields)]
struct Raw<'a> {
    #[serde(borrow)]
    data: Text<'a>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase", deny_unknown_fields)]
struct Simple<'a> {
    #[serde(borrow)]
    subject: Object<TextContent<'a>>,
    body: Object<SimpleBody<'a>>,
    headers: Option<List<Object<NameValue<'a>>, HEADERS_MAX>>,
    attachments: Option<List<Object<SimpleAttachment<'a>>, ATTACHMENTS_MAX>>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase", deny_unknown_fields)]
struct SimpleBody<'a> {
    #[serde(borrow)]
    text: Option<Object<TextContent<'a>>>,
    html: Option<Object<TextContent<'a>>>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase", deny_unknown_fields)]
struct TextContent<'a> {
    #[serde(borrow)]
    data: Text<'a>,
    /// The data is Unicode whatever this says, and reads the same when it is sent as UTF-8.
    #[serde(rename = "Charset")]
    _charset: Option<Text<'a>>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase", deny_unknown_fields)]
struct SimpleAttachment<'a> {
    #[serde(borrow)]
    raw_content: Text<'a>,
    file_name: Option<Text<'a>>,
    content_type: Option<Text<'a>>,
    content_id: Option<Text<'a>>,
    content_description: Option<Text<'a>>,
    content_disposition: Option<Disposition>,
    /// Base64 carries the same bytes as the other encodings.
    #[serde(rename = "ContentTransferEncoding")]
    _encoding: Option<Text<'a>>,
}

#[derive(Deserialize, PartialEq)]
#[serde(rename_all = "UPPERCASE")]
enum Disposition {
    Attachment,
    Inline,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase", deny_unknown_fields)]
struct NameValue<'a> {
    #[serde(borrow)]
    name: Text<'a>,
    value: Text<'a>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase", deny_unknown_fields)]
struct Overrides {
    tracking: Option<Object<Tracking>>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase", deny_unknown_fields)]
struct Tracking {
    open_tracking_enabled: Option<Switch>,
    click_tracking_enabled: Option<Switch>,
}

#[derive(Deserialize, PartialEq)]
#[serde(rename_all = "UPPERCASE")]
enum Switch {
    Enabled,
    Disabled,
}

pub(super) fn parse(
    headers: &HeaderMap,
    body: &[u8],
    context: &Context,
) -> Result<SendRequest, ApiError> {
    let Object::<SendEmail>(request) = parse_json(headers, body)?;
    request.refuse_unsupported()?;
    let outgoing = request.compose(context)?;
    let endpoint = SendEndpoint::Provider(Endpoint::SesV2);
    Ok(SendRequest::single(endpoint, outgoing))
}

impl SendEmail<'_> {
    fn refuse_unsupported(&self) -> Result<(), ApiError> {
        let lists = self.list_management_options;
        for (presence, feature, name) in [
            (
                self.content.0.template,
                Feature::Templates,
                "Content.Template",
            ),
            (lists, Feature::SubscriptionLists, "ListManagementOptions"),
            (self.tenant_name, Feature::Subaccounts, "TenantName"),
            (
                self.endpoint_id,
                Feature::MultiRegionEndpoints,
                "EndpointId",
            ),
        ] {
            presence.refuse(feature, "", name)?;
        }
        let overrides = self.configuration_overrides.as_ref();
        if let Some(Object(tracking)) = overrides.and_then(|all| all.0.tracking.as_ref()) {
            for (switch, name) in [
                (&tracking.open_tracking_enabled, "OpenTrackingEnabled"),
                (&tracking.click_tracking_enabled, "ClickTrackingEnabled"),
            ] {
                if *switch == Some(Switch::Enabled) {
                    let field = format!("ConfigurationOverrides.Tracking.{name}");
                    return Err(Feature::Tracking.refusal(field));
                }
            }
        }
        Ok(())
    }

    fn labels(&self) -> Result<Labels, ApiError> {
        let mut labels = Labels::default();
        for (index, Object(tag)) in items(&self.email_tags).iter().enumerate() {
            let field = || format!("EmailTags.{index}");
            add_named_tag(&mut labels, &tag.name, &tag.value, field)?;
        }
        if let Some(name) = non_empty(&self.configuration_set_name) {
            ses::set_configuration_set(&mut labels, name, "ConfigurationSetName")?;
        }
        Ok(labels)
    }

    fn compose(self, context: &Context) -> Result<Outgoing, ApiError> {
        let labels = self.labels()?;
        let from = optional_address(&self.from_email_address, "FromEmailAddress")?;
        let return_path = optional_address(
            &self.feedback_forwarding_email_address,
            "FeedbackForwardingEmailAddress",
        )?;
        let reply_to = parse_addresses(items(&self.reply_to_addresses), "ReplyToAddresses")?;
        let destination = self.destination.map(|all| all.0).unwrap_or_default();
        let to = parse_addresses(items(&destination.to), "Destination.ToAddresses")?;
        let cc = parse_addresses(items(&destination.cc), "Destination.CcAddresses")?;
        let bcc = parse_addresses(items(&destination.bcc), "Destination.BccAddresses")?;
        match (&self.content.0.simple, &self.content.0.raw) {
            (Some(Object(simple)), None) => {
                let mut draft = Draft::new(from.ok_or_else(|| missing("FromEmailAddress"))?);
                (draft.to, draft.cc, draft.bcc) = (to, cc, bcc);
                draft.recipients_field = "Destination".into();
                draft.reply_to = reply_to;
                draft.return_path = return_path;
                draft.labels = labels;
                simple.compose(draft, context)
            }
            (None, Some(Object(raw))) => {
                let envelope = RawEnvelope {
                    return_path: return_path.or(from),
                    recipients: to.into_iter().chain(cc).chain(bcc).collect(),
                    content_field: "Content.Raw.Data".into(),
                };
                ses::raw_message(&raw.data, envelope, &reply_to, labels)
            }
            _ => Err(ApiError::invalid("set exactly one of Simple and Raw").at("Content")),
        }
    }
}

fn optional_address(text: &Option<Text<'_>>, field: &str) -> Result<Option<Address>, ApiError> {
    let address = non_empty(text).map(|text| Address::parse(text, field));
    address.transpose()
}

fn text_of<'t>(part: &'t Option<Object<TextContent<'_>>>) -> Option<&'t str> {
    let text = part.as_ref().map(|part| &*part.0.data);
    text.filter(|text| !text.is_empty())
}

impl Simple<'_> {
    fn compose(&self, mut draft: Draft, context: &Context) -> Result<Outgoing, ApiError> {
        draft.set_encoded_subject(&self.subject.0.data, "Content.Simple.Subject.Data")?;
        for (index, Object(header)) in items(&self.headers).iter().enumerate() {
            let field = format!("Content.Simple.Headers.{index}");
            draft.add_header(&header.name, &header.value, &field)?;
        }
        let attachments = items(&self.attachments).iter().enumerate();
        let attachments = attachments.map(|(index, Object(file))| Attachment {
            filename: non_empty(&file.file_name),
            content_type: non_empty(&file.content_type),
            content_id: non_empty(&file.content_id),
            description: non_empty(&file.content_description),
            inline: file.content_disposition == Some(Disposition::Inline),
            data: AttachmentData::Base64(&file.raw_content),
            field: format!("Content.Simple.Attachments.{index}"),
        });
        let body = Body {
            text: text_of(&self.body.0.text),
            html: text_of(&self.body.0.html),
            alternatives: Vec::new(),
            attachments: attachments.collect(),
            field: "Content.Simple.Body".into(),
        };
        draft.compose(&body.encode(context)?)
    }
}

pub(super) fn render_success(id: Ulid, request_id: Ulid) -> Response<Bytes> {
    let mut response = json::response(StatusCode::OK, &json!({ "MessageId": id.to_string() }));
    ses::set_request_id(&mut response, request_id);
    response
}

pub(super) fn render_error(error: &ApiError, request_id: Ulid) -> Response<Bytes> {
    let (_, (status, code)) = ses::error_codes(error);
    let mut response = json::response(status, &json!({ "message": error.to_string() }));
    let code = HeaderValue::from_static(code);
    response.headers_mut().insert("x-amzn-errortype", code);
    ses::set_request_id(&mut response, request_id);
    ses::set_retry_delay(&mut response, error);
    response
}
