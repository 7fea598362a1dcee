// Sends a message with Nodemailer. Additional CA certificates come from NODE_EXTRA_CA_CERTS.
const nodemailer = require("nodemailer");

const [host, port, security, , mechanism, user, pass, from] = process.argv.slice(2);
const transport = nodemailer.createTransport({
  host,
  port: Number(port),
  secure: security === "tls",
  requireTLS: security === "starttls",
  ignoreTLS: security === "clear",
  authMethod: mechanism,
  auth: { user, pass },
});

transport.sendMail({ from, to: "bob@example.com", subject: "login", text: "Hello" }).catch((error) => {
  console.error(error.message);
  process.exitCode = 1;
});
