// Saves a screenshot of the inbox with sample mail to the file named by the first argument.
import { launchBrowser, sendSamples, startDev } from "./relay.js";

const [dev, browser] = await Promise.all([startDev(), launchBrowser()]);
try {
  await sendSamples(dev);
  const page = await browser.newPage({ viewport: { width: 1200, height: 700 } });
  await page.goto(`${dev.url}/inbox`);
  await page.screenshot({ path: process.argv[2] });
} finally {
  await Promise.all([dev.stop(), browser.close()]);
}
