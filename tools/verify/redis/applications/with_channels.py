# mypy: disable-error-code="import-not-found, untyped-decorator"
"""The channel layer of Django Channels: a worker on another node answers requests to a group."""

import asyncio
import sys

from channels_redis.core import RedisChannelLayer
from checks import SECONDS, URL, expect

layer = RedisChannelLayer(hosts=[URL])


async def work() -> None:
    while True:
        request = await layer.receive("requests")
        await layer.group_send("room", {"type": "square", "value": request["value"] ** 2})


async def main() -> None:
    members = [await layer.new_channel() for _ in range(3)]
    for member in members:
        await layer.group_add("room", member)
    for number in range(20):
        await layer.send("requests", {"type": "request", "value": number})
    for member in members:
        got = [(await asyncio.wait_for(layer.receive(member), SECONDS))["value"] for _ in range(20)]
        expect("the messages of a member", got, [n * n for n in range(20)])


asyncio.run(work() if sys.argv[1:] == ["work"] else main())
