"""Transfers of tensors between ranks, through the host or HCCL. See docs/decisions/communication.md."""
