// send.js SDK: sends the JSON messages on standard input with a mail provider's SDK.
//
// Prints one result per message: the ID, or the SDK's own error. The endpoints and keys come from
// the environment.
const { readFileSync } = require("node:fs");

const content = (file) => Buffer.from(file.content, "base64");
const unicodeAddress = ({ name, address }) => `"${name}" <${address}>`;
// SES takes only ASCII, so names are encoded as in RFC 2047.
const asciiAddress = ({ name, address }) => `=?UTF-8?B?${Buffer.from(name).toString("base64")}?= <${address}>`;

/** Returns the message's fields, with each address converted by `format`. */
const fields = ({ from, to, cc, bcc, reply_to, subject, text, html }, format) => ({
  from: format(from),
  to: format(to),
  cc: format(cc),
  bcc: format(bcc),
  replyTo: format(reply_to),
  subject,
  text,
  html,
});

function sesFields(message) {
  const { from, to, cc, bcc, replyTo, subject, text, html } = fields(message, asciiAddress);
  const utf8 = (Data) => ({ Data, Charset: "UTF-8" });
  return {
    from,
    simple: { Subject: utf8(subject), Body: { Text: utf8(text), Html: utf8(html) } },
    Destination: { ToAddresses: [to], CcAddresses: [cc], BccAddresses: [bcc] },
    ReplyToAddresses: [replyTo],
  };
}

const sdks = {
  async "aws-ses"(message) {
    const { SESClient, SendEmailCommand } = require("@aws-sdk/client-ses");
    const { from, simple, ...addresses } = sesFields(message);
    const command = new SendEmailCommand({ Source: from, Message: simple, ...addresses });
    return (await new SESClient().send(command)).MessageId;
  },

  async "aws-sesv2"(message) {
    const { SESv2Client, SendEmailCommand } = require("@aws-sdk/client-sesv2");
    const { from, simple, ...addresses } = sesFields(message);
    const Attachments = message.attachments.map((file) => ({
      FileName: file.name,
      ContentType: file.type,
      RawContent: content(file),
      ...(file.cid && { ContentDisposition: "INLINE", ContentId: file.cid }),
    }));
    const Content = { Simple: { ...simple, Attachments } };
    const command = new SendEmailCommand({ FromEmailAddress: from, Content, ...addresses });
    return (await new SESv2Client().send(command)).MessageId;
  },

  async "nodemailer-ses"(message) {
    const { SESv2Client, SendEmailCommand } = require("@aws-sdk/client-sesv2");
    const transport = require("nodemailer").createTransport({ SES: { sesClient: new SESv2Client(), SendEmailCommand } });
    const attachments = message.attachments.map((file) => ({
      filename: file.name,
      contentType: file.type,
      content: content(file),
      cid: file.cid ?? undefined,
    }));
    return (await transport.sendMail({ ...fields(message, (mailbox) => mailbox), attachments })).response;
  },

  async resend(message) {
    const { Resend } = require("resend");
    const attachments = message.attachments.map((file) => ({
      filename: file.name,
      contentType: file.type,
      content: content(file),
      contentId: file.cid ?? undefined,
    }));
    // This SDK returns its errors.
    const { data, error } = await new Resend().emails.send({ ...fields(message, unicodeAddress), attachments });
    if (error) throw error;
    return data.id;
  },

  async sendgrid(message) {
    const mail = require("@sendgrid/mail");
    mail.setApiKey(process.env.SENDGRID_API_KEY);
    mail.client.setDefaultRequest("baseUrl", process.env.SENDGRID_URL);
    const attachments = message.attachments.map((file) => ({
      filename: file.name,
      type: file.type,
      content: file.content,
      ...(file.cid && { disposition: "inline", content_id: file.cid }),
    }));
    const format = ({ name, address }) => ({ name, email: address });
    const [response] = await mail.send({ ...fields(message, format), attachments });
    return response.headers["x-message-id"];
  },
};

async function main() {
  const results = [];
  for (const message of JSON.parse(readFileSync(0, "utf8"))) {
    try {
      results.push({ id: await sdks[process.argv[2]](message) });
    } catch (error) {
      // SendGrid's errors have no name of their own, and keep the reason in the response.
      const reasons = error.response?.body?.errors;
      const name = reasons ? `${error.code} ${error.message}` : error.name;
      results.push({ error: name, text: reasons ? JSON.stringify(reasons) : error.message });
    }
  }
  console.log(JSON.stringify(results));
}

main();
