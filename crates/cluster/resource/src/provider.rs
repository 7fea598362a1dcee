//! Limits and quirks of large providers' smart hosts, from their documentation unless noted.
//!
//! Account-specific and undocumented limits are omitted. Users set those in `limits`.

use crate::kind::SmartHostProvider;

/// The known limits and quirks of a smart host provider.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct SmartHostPreset {
    /// Maximum open connections per account.
    pub(crate) connections: Option<u32>,
    /// Maximum messages per minute per account.
    pub(crate) messages_per_minute: Option<u32>,
    /// Maximum recipients in any 24 hours per account.
    pub(crate) recipients_per_day: Option<u32>,
    /// Maximum recipients per transaction.
    pub(crate) recipients_per_message: Option<u32>,
    /// The provider rejects messages with more than one `DKIM-Signature` field.
    pub(crate) single_signature: bool,
    /// Header fields that the provider overwrites, which would break a signature over them.
    pub(crate) rewrites: &'static [&'static str],
}

/// A provider with no known limits.
const EMPTY_PRESET: SmartHostPreset = SmartHostPreset {
    connections: None,
    messages_per_minute: None,
    recipients_per_day: None,
    recipients_per_message: None,
    single_signature: false,
    rewrites: &[],
};

impl SmartHostPreset {
    /// Returns the preset for a provider.
    pub(crate) fn for_provider(provider: SmartHostProvider) -> SmartHostPreset {
        match provider {
            // Source of the Exchange Online limits:
            // `https://learn.microsoft.com/exchange/troubleshoot/send-emails/smtp-submission-improvements`.
            SmartHostProvider::ExchangeOnline => SmartHostPreset {
                connections: Some(3),
                messages_per_minute: Some(30),
                recipients_per_day: Some(10_000),
                // An Exchange administrator can set this limit to between 1 and 1,000 for each
                // mailbox.
                recipients_per_message: Some(500),
                ..EMPTY_PRESET
            },
            // `https://developers.google.com/workspace/gmail/imap/imap-smtp` limits messages. Each
            // has at least one recipient, so the same limit on recipients is safe.
            SmartHostProvider::Gmail => SmartHostPreset {
                recipients_per_day: Some(500),
                recipients_per_message: Some(100),
                ..EMPTY_PRESET
            },
            // `https://support.google.com/a/answer/166852`: the message limit of a paid account.
            SmartHostProvider::GoogleWorkspace => SmartHostPreset {
                recipients_per_day: Some(2_000),
                recipients_per_message: Some(100),
                ..EMPTY_PRESET
            },
            // `https://support.google.com/a/answer/2956491`: messages and distinct recipients per
            // user.
            SmartHostProvider::GoogleWorkspaceRelay => SmartHostPreset {
                recipients_per_day: Some(10_000),
                recipients_per_message: Some(100),
                ..EMPTY_PRESET
            },
            // Source: `https://docs.aws.amazon.com/ses/latest/dg/quotas.html`. Sending rates differ
            // per account, so none is preset.
            SmartHostProvider::AmazonSES => SmartHostPreset {
                recipients_per_message: Some(50),
                // Users report "554 Transaction failed: Duplicate header 'DKIM-Signature'".
                single_signature: true,
                // The SES documentation on manual DKIM signing lists the first four fields. SES
                // also writes its own Feedback-ID.
                rewrites: &[
                    "Date",
                    "Message-ID",
                    "Return-Path",
                    "Bounces-To",
                    "Feedback-ID",
                ],
                ..EMPTY_PRESET
            },
            // `https://www.twilio.com/docs/sendgrid/for-developers/sending-email/integrating-with-the-smtp-api`.
            // The daily limit depends on the plan.
            SmartHostProvider::SendGrid => SmartHostPreset {
                connections: Some(10_000),
                // This is the limit of SendGrid's HTTP API; none is documented for SMTP.
                recipients_per_message: Some(1_000),
                ..EMPTY_PRESET
            },
            SmartHostProvider::Mailgun => SmartHostPreset {
                // This is the limit of Mailgun's HTTP API; none is documented for SMTP.
                recipients_per_message: Some(1_000),
                ..EMPTY_PRESET
            },
            // Source of the Postmark limits:
            // `https://postmarkapp.com/developer/user-guide/send-email-with-smtp`.
            SmartHostProvider::Postmark => SmartHostPreset {
                recipients_per_message: Some(50),
                // Postmark replaces the Message-ID unless the message has `X-PM-KeepID: true`.
                rewrites: &["Message-ID"],
                ..EMPTY_PRESET
            },
        }
    }
}
