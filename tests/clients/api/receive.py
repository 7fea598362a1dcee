"""receive.py PORT DIRECTORY RECORDS: a next hop that describes each message in a JSON file.

Python's email package parses the message, and dkimpy verifies its signatures. RECORDS is a JSON
object with the DKIM records by DNS name.
"""

import asyncio
import base64
import email
import email.policy
import json
import sys
import uuid
from pathlib import Path

import dkim
from aiosmtpd.smtp import SMTP

port, directory, records = int(sys.argv[1]), Path(sys.argv[2]), json.loads(sys.argv[3])


def mailboxes(field):
    return [{"name": one.display_name, "address": one.addr_spec} for one in getattr(field, "addresses", [])]


def body(message, subtype):
    part = message.get_body((subtype,))
    return part and part.get_content().replace("\r\n", "\n")


def attachment(part):
    inline = part.get_content_disposition() == "inline"
    return {
        "name": part.get_filename(),
        "type": part.get_content_type(),
        "cid": part["Content-ID"].strip("<>") if inline else None,
        "content": base64.b64encode(part.get_payload(decode=True)).decode(),
    }


def verifies(content, index):
    def look_up(name, timeout=None):
        return records[name.decode().rstrip(".")].encode()

    return dkim.DKIM(content).verify(index, dnsfunc=look_up)


def describe(envelope):
    content = envelope.original_content
    message = email.message_from_bytes(content, policy=email.policy.default)
    parts = list(message.walk())
    defects = [defect for part in parts for holder in (part, *part.values()) for defect in holder.defects]
    files = [attachment(part) for part in parts if part.get_filename()]
    return {
        "recipients": envelope.rcpt_tos,
        "received": message["Received"],
        "read": {
            **{name: mailboxes(message[name.replace("_", "-")]) for name in ("from", "to", "cc", "bcc", "reply_to")},
            # Django folds right after the colon, and Python then reads a leading space.
            "subject": (message["Subject"] or "").lstrip(),
            "text": body(message, "plain"),
            "html": body(message, "html"),
            "attachments": sorted(files, key=lambda file: file["name"]),
            "defects": [repr(defect) for defect in defects],
            "signatures": [verifies(content, n) for n in range(len(message.get_all("DKIM-Signature", [])))],
        },
        "source": content.decode(errors="replace"),
    }


class Handler:
    async def handle_DATA(self, server, session, envelope):
        try:
            description = describe(envelope)
        except Exception as error:
            description = {"failure": repr(error), "source": envelope.original_content.decode(errors="replace")}
        # Rename, so that the test never reads half a file.
        partial = directory.parent / "partial"
        partial.write_text(json.dumps(description))
        partial.rename(directory / f"{uuid.uuid4()}.json")
        return "250 2.0.0 OK"


async def main():
    server = await asyncio.get_running_loop().create_server(
        lambda: SMTP(Handler(), hostname="receiver.test", enable_SMTPUTF8=True), "127.0.0.1", port
    )
    await server.serve_forever()


asyncio.run(main())
