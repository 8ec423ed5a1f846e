"""Loopback group bots that validate messages and respond as each vendor documents.

Signatures are recomputed with the cryptography package, which shares no code with the sender.
"""

import base64
import json
import time
from urllib.parse import parse_qs, urlsplit

from cryptography.hazmat.primitives import hashes, hmac

from tests.support.servers.webhook_receiver import Receiver

TOKEN = "hidden-token"
CLOCK_TOLERANCE_SECONDS = 3600


def compute_mac(key, message):
    mac = hmac.HMAC(key.encode(), hashes.SHA256())
    mac.update(message.encode())
    return base64.b64encode(mac.finalize()).decode()


class Bot(Receiver):
    """Keeps the text of each accepted message. While `is_limited`, it answers with the vendor's rate limit error."""

    def __init__(self, secret=None):
        super().__init__()
        self.secret = secret
        self.messages = []
        self.is_limited = False
        self.hook = self.url + self.path

    def respond(self, handler):
        request = self.requests[-1]
        query = {name: value for name, [value] in parse_qs(urlsplit(request.path).query).items()}
        status, result = self.limited if self.is_limited else self.receive(json.loads(request.body), query, request)
        body = (result if isinstance(result, str) else json.dumps(result)).encode()
        handler.send_response(status)
        if status == 429:
            handler.send_header("Retry-After", "60")
        handler.send_header("Content-Length", str(len(body)))
        handler.end_headers()
        handler.wfile.write(body)


class Slack(Bot):
    path = f"/services/T0/B0/{TOKEN}"
    limited = (429, "rate_limited")

    def receive(self, message, query, request):
        if "text" not in message:
            return 400, "no_text"
        texts = [block["text"] for block in message["blocks"]]
        if any(len(text["text"]) > 3000 for text in texts):
            return 400, "invalid_blocks"
        assert message["mrkdwn"] is False
        assert [(text["type"], text["emoji"]) for text in texts] == [("plain_text", False)]
        assert texts[0]["text"].startswith(message["text"])
        self.messages.append(texts[0]["text"])
        return 200, "ok"


class Feishu(Bot):
    path = f"/open-apis/bot/v2/hook/{TOKEN}"
    limited = (200, {"code": 11232, "msg": "frequency limited"})

    def receive(self, message, query, request):
        if "msg_type" not in message or len(request.body) > 20_000:
            return 200, {"code": 9499, "msg": "Bad Request", "data": {}}
        seconds = message.get("timestamp", "0")
        is_recent = abs(time.time() - int(seconds)) < CLOCK_TOLERANCE_SECONDS
        if self.secret and not (is_recent and message["sign"] == compute_mac(seconds + "\n" + self.secret, "")):
            return 200, {"code": 19021, "msg": "sign match fail or timestamp is not within one hour from current time"}
        [(language, post)] = message["content"][message["msg_type"]].items()
        elements = [element for paragraph in post["content"] for element in paragraph]
        assert (language in ("zh_cn", "en_us"), {element["tag"] for element in elements}) == (True, {"text"})
        self.messages.append("\n".join([post["title"], *(element["text"] for element in elements)]))
        return 200, {"StatusCode": 0, "StatusMessage": "success", "code": 0, "msg": "success", "data": {}}


class DingTalk(Bot):
    path = f"/robot/send?access_token={TOKEN}"
    limited = (200, {"errcode": 410100, "errmsg": "发送速度太快而限流"})

    def receive(self, message, query, request):
        if query.get("access_token") != TOKEN:
            return 200, {"errcode": 300005, "errmsg": "token is not exist"}
        milliseconds = query.get("timestamp", "0")
        is_recent = abs(time.time() - int(milliseconds) / 1000) < CLOCK_TOLERANCE_SECONDS
        if self.secret and not (
            is_recent and query["sign"] == compute_mac(self.secret, f"{milliseconds}\n{self.secret}")
        ):
            return 200, {"errcode": 310000, "errmsg": "sign not match"}
        if message.get("msgtype") != "text" or len(request.body) > 20_000:
            return 200, {"errcode": 400105, "errmsg": "不支持的消息类型"}
        self.messages.append(message["text"]["content"])
        return 200, {"errcode": 0, "errmsg": "ok"}


class WeCom(Bot):
    path = f"/cgi-bin/webhook/send?key={TOKEN}"
    limited = (200, {"errcode": 45009, "errmsg": "api freq out of limit"})

    def receive(self, message, query, request):
        if query != {"key": TOKEN}:
            return 200, {"errcode": 93000, "errmsg": "invalid webhook url"}
        if message.get("msgtype") != "text":
            return 200, {"errcode": 40008, "errmsg": "invalid message type"}
        if len(message["text"]["content"].encode()) > 2048:
            return 200, {"errcode": 40058, "errmsg": "text.content exceed max length 2048"}
        self.messages.append(message["text"]["content"])
        return 200, {"errcode": 0, "errmsg": "ok"}


BOTS = {"slack": Slack, "feishu": Feishu, "dingtalk": DingTalk, "wecom": WeCom}
