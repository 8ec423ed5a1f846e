"""CLI commands that list, drain, cordon and uncordon nodes."""

from typing import Annotated, Any

import typer

from api.cli import parsers
from api.cli.render import device_rows, node_row, penalty_rows
from api.cli.shell import AsJson, add_group, app, connect, out, show, subcommand
from api.client import NodeWish

node_app = add_group("node", "List, drain, cordon or uncordon nodes.")

NODE_COLUMNS = "name id is_alive closed total ranks types class labels"
DEVICE_COLUMNS = "node device model health utilization memory temperature hccl"
PENALTY_COLUMNS = "node penalty jobs until reason"
Node = Annotated[str, typer.Argument(help="node name, id or id prefix from `muster node list`")]
Reason = Annotated[str, typer.Option(help="reason to show in `muster node list`")]


@subcommand(app, "nodes", hidden=True)
@subcommand(node_app, "list")
def list_nodes(as_json: AsJson = False) -> None:
    """List nodes, their quarantines and their exclusions by jobs. `cordon_reason` shows why one takes no new ranks."""
    _show_nodes(connect().nodes(), as_json)


@subcommand(node_app, "drain")
def drain(
    node: Node,
    deadline: Annotated[
        float | None,
        typer.Option(
            parser=parsers.duration,
            metavar="DURATION",
            help="time until the node is removed, in seconds or as 10m, 2h (default: no deadline)",
        ),
    ] = None,
    reason: Reason = "",
    as_json: AsJson = False,
) -> None:
    """Move all ranks off a node at a step boundary and cordon it. No committed step is repeated."""
    _send_node_request(node, "drain", reason, deadline, as_json)


@subcommand(node_app, "cordon")
def cordon(node: Node, reason: Reason = "", as_json: AsJson = False) -> None:
    """Stop scheduling new ranks on a node. Running ranks stay."""
    _send_node_request(node, "cordon", reason, None, as_json)


@subcommand(node_app, "uncordon")
def uncordon(node: Node, as_json: AsJson = False) -> None:
    """Allow new ranks on a cordoned, drained or quarantined node."""
    _send_node_request(node, "uncordon", "", None, as_json)


def _send_node_request(node: str, what: NodeWish, reason: str, deadline: float | None, as_json: bool) -> None:
    _show_nodes(connect().wish_node(node, what, reason, deadline), as_json)
    if not as_json:
        out.print("request accepted; `muster node list` shows the change within a second")


def _show_nodes(nodes: list[Any], as_json: bool) -> None:
    """Print nodes as a table or as JSON."""
    show(nodes, NODE_COLUMNS, as_json, node_row)
    if as_json:
        return
    if devices := [row for node in nodes for row in device_rows(node)]:
        out.print()
        show(devices, DEVICE_COLUMNS)
    if penalties := [row for node in nodes for row in penalty_rows(node)]:
        out.print()
        show(penalties, PENALTY_COLUMNS)
