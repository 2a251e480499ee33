"""The subscriptions: every notification reaches its client, once it is confirmed it is gone, and so is a client that stays silent."""

from __future__ import annotations

import asyncio

from agentraft_ray.actors.rpc.messages import SubscriptionStarted
from agentraft_ray.actors.rpc.server import Subscriptions


def notification(number: int) -> SubscriptionStarted:
    return SubscriptionStarted("run", number)


async def test_a_notification_is_kept_until_it_is_confirmed() -> None:
    subscriptions = Subscriptions("incarnation", hold_s=0.01)
    session = subscriptions.welcome("a")
    subscriptions.put("a", notification(1))
    subscriptions.put("a", notification(2))
    first = await subscriptions.collect("a", "", 0)
    assert (first.session, first.start, first.notifications) == (session, 0, [notification(1), notification(2)])
    again = await subscriptions.collect("a", session, 1)
    assert (again.start, again.notifications) == (1, [notification(2)])
    assert (await subscriptions.collect("a", session, 2)).notifications == []
    assert subscriptions.waiting == 0


async def test_what_another_session_has_seen_confirms_nothing() -> None:
    subscriptions = Subscriptions("incarnation", hold_s=0.01)
    subscriptions.welcome("a")
    subscriptions.put("a", notification(1))
    assert (await subscriptions.collect("a", "another incarnation.1", 7)).notifications == [notification(1)]


async def test_what_is_said_after_a_client_has_left_is_not_sent_to_it_when_it_comes_back() -> None:
    subscriptions = Subscriptions("incarnation", hold_s=0.01)
    session = subscriptions.welcome("a")
    subscriptions.put("a", notification(1))
    await subscriptions.collect("a", session, 1, waits=False)
    subscriptions.put("a", notification(2))
    back = await subscriptions.collect("a", session, 1)
    assert back.session != session
    assert back.notifications == []


async def test_one_question_of_a_client_waits_at_a_time() -> None:
    subscriptions = Subscriptions("incarnation", hold_s=60)
    older = asyncio.create_task(subscriptions.collect("a", "", 0))
    await asyncio.sleep(0)
    newer = asyncio.create_task(subscriptions.collect("a", "", 0))
    assert (await older).notifications == []
    subscriptions.put("a", notification(1))
    assert (await newer).notifications == [notification(1)]


async def test_a_silent_client_is_forgotten_and_finds_itself_in_another_session() -> None:
    now = {"s": 0.0}
    subscriptions = Subscriptions("incarnation", hold_s=0.01, max_silent_s=60, clock=lambda: now["s"])
    session = subscriptions.welcome("a")
    now["s"] = 59.0
    subscriptions.welcome("b")
    subscriptions.forget_silent()
    assert len(subscriptions) == 2
    now["s"] = 61.0
    subscriptions.put("a", notification(1))
    subscriptions.forget_silent()
    assert len(subscriptions) == 1
    subscriptions.put("a", notification(2))
    later = await subscriptions.collect("a", session, 0)
    assert later.session != session
    assert later.notifications == []
