"""The files of a Django project whose own tests use chronosd."""

DJANGO = {
    "chronos.yaml": "django: settings\nqueues: default\nlifespan: shop.tasks:lifespan",
    "settings.py": """
        INSTALLED_APPS = ["shop"]
        DEFAULT_AUTO_FIELD = "django.db.models.AutoField"
        # a file, because Django never closes a database in memory
        DATABASES = {"default": {"ENGINE": "django.db.backends.sqlite3", "TEST": {"NAME": "test.db"}}}
    """,
    "shop/__init__.py": "",
    "shop/models.py": "from django.db import models\nclass Order(models.Model): pass",
    "shop/tasks.py": """
        import asyncio
        from contextlib import asynccontextmanager
        from chronosd import current_task, handler
        from django.utils import timezone
        from shop.models import Order

        @asynccontextmanager
        async def lifespan():
            yield asyncio.get_running_loop()

        @handler
        def order():
            Order.objects.create()

        @handler
        async def order_twice():
            assert current_task().state is asyncio.get_running_loop()
            await Order.objects.acreate()
            await order.aenqueue()

        @handler(retention="1h")
        async def order_tomorrow():
            await current_task().sleep("night", "1d")
            await Order.objects.acreate()
            return timezone.now().isoformat()
    """,
    "shop/tests.py": """
        from datetime import UTC, datetime
        from django.db import transaction
        from django.test import TestCase
        from chronosd import connect
        from chronosd.testing import Clock, RecordingClient
        from shop.models import Order
        from shop.tasks import order, order_tomorrow, order_twice

        class Tasks(TestCase):
            def setUp(self):
                client = RecordingClient.from_config("chronos.yaml", inline=True, raise_errors=True)
                self.enterContext(connect(self.enterContext(client)))
                self.recorder = client
                Order.objects.create()

            def test_sync(self):
                with self.assertNumQueries(3):
                    order.enqueue()
                    order_twice.enqueue()
                self.assertEqual(Order.objects.count(), 4)

            async def test_async(self):
                await order.aenqueue()
                await order_twice.aenqueue()
                self.assertEqual(await Order.objects.acount(), 4)

            def test_clock(self):
                clock = self.enterContext(Clock(self.recorder))
                clock.set(datetime(2030, 1, 1, tzinfo=UTC))
                with transaction.atomic():
                    order.using(delay="1h").enqueue()
                    task = order_tomorrow.enqueue()
                self.assertEqual(Order.objects.count(), 1)
                clock.advance("2d")
                self.assertEqual((Order.objects.count(), task.result()), (3, "2030-01-02T00:00:00+00:00"))

            async def test_async_clock(self):
                with Clock(self.recorder) as clock:
                    await order.using(delay="1h").aenqueue()
                    await order_tomorrow.aenqueue()
                    await clock.aadvance("2d")
                self.assertEqual(await Order.objects.acount(), 3)
    """,
}
