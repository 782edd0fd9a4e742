"""A console user whose clicks are counted."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from playwright.async_api import Locator, Page

CLICKS_MAX = 3
HOSTILE = '<img src=x onerror="document.title=1"><script>document.title=1</script>{{7*7}}'


class Visitor:
    def __init__(self, page: Page) -> None:
        self.page = page
        self.clicks = 0

    async def click(self, what: Locator) -> None:
        self.clicks += 1
        await what.click()

    async def follow(self, name: str) -> None:
        await self.click(self.page.get_by_role("link", name=name, exact=True).first)

    async def find(self, text: str, heading: str) -> None:
        """Search with the keyboard, and wait for the heading."""
        await self.page.keyboard.press("/")
        await self.page.keyboard.type(text)
        await self.page.keyboard.press("Enter")
        await self.page.get_by_role("heading", name=heading, level=1, exact=True).wait_for()

    async def fill(self, label: str, text: str) -> None:
        await self.page.get_by_label(label, exact=True).fill(text)

    async def confirm(self, name: str) -> str:
        """Accept the open confirmation, and return its text."""
        question = self.page.get_by_role("group", name=name, exact=True)
        text = await question.inner_text()
        await self.click(question.get_by_role("button", name=name, exact=True))
        await question.wait_for(state="detached")
        return text

    async def do(self, name: str, within: Locator | None = None) -> str:
        """Start an action and confirm it, which takes two clicks."""
        await self.click((within or self.page).get_by_role("button", name=f"{name} …", exact=True))
        return await self.confirm(name)

    async def reads(self, text: str) -> None:
        await self.page.get_by_text(text).first.wait_for()

    @asynccontextmanager
    async def job(self) -> AsyncIterator[None]:
        """Start on the home page, and assert that the block takes at most three clicks. Filling in fields does not
        count."""
        await self.page.goto("/#/")
        await self.page.get_by_role("heading", name="Nodes").wait_for()
        self.clicks = 0
        yield
        assert self.clicks <= CLICKS_MAX
