"""A scripted model on the loopback interface, which speaks the streaming APIs of Anthropic, OpenAI and Google.

It asks for a fixed list of tool calls, one per turn, and then ends the conversation with FINAL_ANSWER. The number of
tool results in a request tells it which turn it is.
"""

import json
import threading
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any

Json = dict[str, Any]

FINAL_ANSWER = "The scripted work is done."


@dataclass(frozen=True)
class ToolCall:
    name: str
    arguments: Json


@dataclass(frozen=True)
class Api:
    """One maker's wire format."""

    # A part of the path to which a conversation is posted.
    path: str
    # Returns the tool results in a request.
    results: Callable[[Json], list[Json]]
    # Returns the server-sent events of a numbered turn: a tool call, or else the final answer.
    events: Callable[[int, ToolCall | None], list[Json]]


def anthropic_results(request: Json) -> list[Json]:
    contents = [message["content"] for message in request["messages"] if isinstance(message["content"], list)]
    return [block for content in contents for block in content if block["type"] == "tool_result"]


def anthropic_events(turn: int, call: ToolCall | None) -> list[Json]:
    block: Json = {"type": "text", "text": ""}
    delta = {"type": "text_delta", "text": FINAL_ANSWER}
    if call:
        block = {"type": "tool_use", "id": f"toolu_{turn}", "name": call.name, "input": {}}
        delta = {"type": "input_json_delta", "partial_json": json.dumps(call.arguments)}
    usage = {"input_tokens": 1, "output_tokens": 1}
    message = {"id": f"msg_{turn}", "type": "message", "role": "assistant", "model": "scripted", "content": []}
    return [
        {"type": "message_start", "message": {**message, "usage": usage}},
        {"type": "content_block_start", "index": 0, "content_block": block},
        {"type": "content_block_delta", "index": 0, "delta": delta},
        {"type": "content_block_stop", "index": 0},
        {"type": "message_delta", "delta": {"stop_reason": "tool_use" if call else "end_turn"}, "usage": usage},
        {"type": "message_stop"},
    ]


def openai_results(request: Json) -> list[Json]:
    return [item for item in request["input"] if item.get("type") == "function_call_output"]


def openai_events(turn: int, call: ToolCall | None) -> list[Json]:
    item: Json = {"type": "message", "role": "assistant", "content": [{"type": "output_text", "text": FINAL_ANSWER}]}
    if call:
        arguments = json.dumps(call.arguments)
        item = {"type": "function_call", "call_id": f"call_{turn}", "name": call.name, "arguments": arguments}
    response = {"id": f"resp_{turn}"}
    return [
        {"type": "response.created", "response": response},
        {"type": "response.output_item.done", "item": item},
        {"type": "response.completed", "response": response},
    ]


def google_results(request: Json) -> list[Json]:
    return [part for content in request["contents"] for part in content["parts"] if "functionResponse" in part]


def google_events(_turn: int, call: ToolCall | None) -> list[Json]:
    part: Json = {"functionCall": {"name": call.name, "args": call.arguments}} if call else {"text": FINAL_ANSWER}
    return [{"candidates": [{"content": {"role": "model", "parts": [part]}, "finishReason": "STOP"}]}]


ANTHROPIC = Api("/v1/messages", anthropic_results, anthropic_events)
OPENAI = Api("/v1/responses", openai_results, openai_events)
GOOGLE = Api(":streamGenerateContent", google_results, google_events)


class ModelServer(ThreadingHTTPServer):
    """Serves on a free port until the process ends."""

    def __init__(self, api: Api, calls: Sequence[ToolCall]) -> None:
        super().__init__(("127.0.0.1", 0), Handler)
        self.api = api
        self.calls = calls
        # The requests that offered tools. Agents send others, for example to get a title for the conversation.
        self.turns: list[Json] = []
        threading.Thread(target=self.serve_forever, daemon=True).start()

    def answer(self, request: Json) -> list[Json]:
        turn = len(self.api.results(request))
        if not request.get("tools"):
            return self.api.events(turn, None)
        self.turns.append(request)
        return self.api.events(turn, self.calls[turn] if turn < len(self.calls) else None)


class Handler(BaseHTTPRequestHandler):
    server: ModelServer
    protocol_version = "HTTP/1.1"

    def do_GET(self) -> None:
        # This status makes Codex fall back from WebSocket to HTTP without retrying.
        self.send_error(426 if "Upgrade" in self.headers else 404)

    def do_POST(self) -> None:
        body = self.rfile.read(int(self.headers["Content-Length"]))
        if self.server.api.path not in self.path:
            self.send_error(404)
            return
        events = self.server.answer(json.loads(body))
        self.send_response(200)
        self.send_header("Content-Type", "text/event-stream")
        self.send_header("Connection", "close")
        self.end_headers()
        for event in events:
            name = f"event: {event['type']}\n" if "type" in event else ""
            self.wfile.write(f"{name}data: {json.dumps(event)}\n\n".encode())

    def log_message(self, format: str, *args: Any) -> None:
        """Logs nothing, because a failed case shows only its last lines of output."""
