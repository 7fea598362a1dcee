//! A message as its client means it, and the way by which it comes in.

use crate::names::{ACCOUNT_IP, OUTSIDER_IP, SHARED_IP, STRANGER_IP, client_ip};

#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Client {
    Stranger,
    /// An honest mail server on the internet.
    Outsider,
    /// A client in this tenant's network.
    Network(&'static str),
    /// A client in the network that several tenants may list.
    Shared,
    Account {
        tenant: &'static str,
        name: &'static str,
    },
}

impl Client {
    pub fn ip(self) -> &'static str {
        match self {
            Client::Stranger => STRANGER_IP,
            Client::Outsider => OUTSIDER_IP,
            Client::Network(tenant) => client_ip(tenant),
            Client::Shared => SHARED_IP,
            Client::Account { .. } => ACCOUNT_IP,
        }
    }

    pub fn tenant(self) -> Option<&'static str> {
        match self {
            Client::Network(tenant) | Client::Account { tenant, .. } => Some(tenant),
            _ => None,
        }
    }

    pub fn is_outside(self) -> bool {
        matches!(self, Client::Stranger | Client::Outsider)
    }
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Api {
    Native,
    Ses,
    SesV1,
    Resend,
    SendGrid,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Way {
    Smtp,
    Sendmail,
    /// Fields from which the relay composes the message.
    Fields(Api),
    Batch(Api),
    /// A MIME message.
    Raw(Api),
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Field {
    To,
    Cc,
    Bcc,
}

/// One entry of an address list.
#[derive(Clone, Debug)]
pub struct Recipient {
    pub field: Field,
    /// The text that the client writes.
    pub written: String,
    /// The addresses that a person would read in it.
    pub meant: Vec<String>,
    /// The text is not a valid address list.
    pub is_sloppy: bool,
}

impl Recipient {
    pub fn plain(address: String) -> Recipient {
        Recipient {
            field: Field::To,
            written: address.clone(),
            meant: vec![address],
            is_sloppy: false,
        }
    }
}

/// What the relay owes a message.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Purpose {
    /// It must be accepted.
    Ordinary,
    /// It may be refused.
    Odd,
    /// It repeats the idempotency key of a different message.
    Changed,
    /// A complaint, which the relay may consume.
    Complaint,
}

#[derive(Clone, Debug)]
pub struct Mail {
    /// A unique word, which is the subject and part of the Message-ID.
    pub mark: String,
    pub purpose: Purpose,
    pub client: Client,
    pub way: Way,
    /// The envelope sender. It may be empty or lack a domain.
    pub sender: String,
    /// The address in From.
    pub author: String,
    pub recipients: Vec<Recipient>,
    /// The relay takes the recipients from the header.
    pub has_no_envelope: bool,
    pub key: Option<String>,
    pub is_scheduled: bool,
    /// The NOTIFY parameter.
    pub notify: Option<&'static str>,
    /// Further header fields, by name and value.
    pub fields: Vec<(String, String)>,
    /// Text that follows the first line of the body.
    pub body: String,
}

impl Mail {
    /// Returns a message by SMTP, without recipients.
    pub fn new(mark: String, client: Client, sender: String) -> Mail {
        Mail {
            mark,
            purpose: Purpose::Odd,
            client,
            way: Way::Smtp,
            author: sender.clone(),
            sender,
            recipients: Vec::new(),
            has_no_envelope: false,
            key: None,
            is_scheduled: false,
            notify: None,
            fields: Vec::new(),
            body: String::new(),
        }
    }

    /// Returns a mark. No mark contains another.
    pub fn mark(step: usize, number: usize) -> String {
        format!("mk{step}x{number}z")
    }

    pub fn add_field(&mut self, name: &str, value: &str) {
        self.fields.push((name.to_owned(), value.to_owned()));
    }

    /// The value of the tag and of the metadata.
    pub fn label(&self) -> String {
        format!("label-{}", self.mark)
    }

    /// The first line of the body.
    pub fn text(&self) -> String {
        format!("text-{}", self.mark)
    }

    pub fn written(&self, field: Field) -> Vec<&str> {
        let recipients = self.recipients.iter().filter(|it| it.field == field);
        recipients.map(|it| it.written.as_str()).collect()
    }

    pub fn meant(&self) -> Vec<String> {
        self.recipients
            .iter()
            .flat_map(|it| it.meant.clone())
            .collect()
    }
}
