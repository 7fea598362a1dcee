// Starts a real relay and a browser, and provides sample mail.
import { spawn } from "node:child_process";
import { once } from "node:events";
import { mkdtempSync, rmSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { createInterface } from "node:readline";
import nodemailer from "nodemailer";
import { chromium } from "playwright-core";

export function launchBrowser() {
  return chromium.launch({ executablePath: "/usr/bin/chromium" });
}

/** Runs `postroad` in a temporary directory until a line of its output matches `ready`. */
export async function start(args, ready, prepare = () => {}) {
  const cwd = mkdtempSync(join(tmpdir(), "postroad-browser-"));
  prepare(cwd);
  const child = spawn(process.env.POSTROAD_BIN, args, { cwd, stdio: ["ignore", "pipe", "inherit"] });
  const exited = once(child, "exit");
  let output = "";
  await new Promise((resolve, reject) => {
    exited.then(() => reject(new Error(`postroad ended early:\n${output}`)));
    createInterface(child.stdout).on("line", (line) => {
      output += `${line}\n`;
      if (ready.test(line)) resolve();
    });
  });
  const stop = async () => {
    child.kill("SIGKILL");
    await exited;
    rmSync(cwd, { recursive: true, force: true });
  };
  return { output, stop };
}

export async function startDev() {
  const args = ["dev", "--listen", "127.0.0.1:0", "--web-listen", "127.0.0.1:0"];
  const { output, stop } = await start(args, /^Web /);
  const port = Number(output.match(/^SMTP +127\.0\.0\.1:(\d+)/m)[1]);
  // Uses Nodemailer's defaults and a login that is not configured on the relay.
  const smtp = nodemailer.createTransport({ host: "127.0.0.1", port, auth: { user: "app", pass: "any" } });
  const url = output.match(/^Web +(http:\S+)\/inbox/m)[1];
  return { url, port, stop, send: (mail) => smtp.sendMail({ from: "Corner Shop <orders@shop.example>", ...mail }) };
}

/** Polls `check` until it returns a value, for at most 30 seconds. */
export async function eventually(what, check) {
  for (const deadline = Date.now() + 30_000; Date.now() < deadline; ) {
    const result = await check();
    if (result) return result;
    await new Promise((resolve) => setTimeout(resolve, 100));
  }
  throw new Error(`timed out waiting for ${what}`);
}

export const RECEIPT = "Your receipt for order 10482";

/** Sends mail with every outcome. The inbox ends up with nine messages, two of them bounces. */
export async function sendSamples(dev) {
  for (const [to, subject, text] of [
    ["defer@catch.test", "Your weekly summary", "Three orders were shipped this week."],
    ["bounce@catch.test", "Welcome to Corner Shop", "Thank you for signing up."],
    ["late-bounce@catch.test", "Your parcel is on its way", "It should arrive on Thursday."],
    ["complaint@catch.test", "Winter sale: 20 % off all tea", "Until Sunday only."],
    ["mei@example.org", "Reset your password", "Open https://shop.example/reset/8f3a within an hour."],
    ["jonas@example.net", "Bestätigen Sie Ihre Adresse", "Ihr Code lautet 481 207."],
    ["priya@example.com", "New sign-in from Firefox", "If this was you, there is nothing to do."],
    ["sam@example.org", "Your subscription renews soon", "We will charge your card on the first."],
  ]) {
    await dev.send({ to, subject, text });
  }
  await dev.send({
    to: "Ann Lee <ann@example.com>",
    subject: RECEIPT,
    text: "Thank you for your order. Total: €31.40",
    html: `<body style="font: 15px sans-serif; margin: 32px"><h1>Thank you, Ann</h1>
      <p>Order 10482 will be shipped tomorrow.</p>
      <table cellpadding="8" style="border-top: 1px solid #ccc; width: 100%; max-width: 420px">
      <tr><td>Sencha, 250 g<td align="right">€12.90<tr><td>Glass teapot<td align="right">€18.50
      <tr><td><b>Total</b><td align="right"><b>€31.40</b></table></body>`,
    attachments: [{ filename: "receipt-10482.csv", content: "item,price\nSencha,12.90\n" }],
  });
  const total = async () => (await (await fetch(`${dev.url}/api/v1/messages`)).json()).total;
  await eventually("the sample mail", async () => (await total()) === 9);
}
