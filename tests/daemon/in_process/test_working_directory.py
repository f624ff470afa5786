"""The working directory of an in-process worker is the application's."""

from tests.daemon.in_process.conftest import output_of


def test_the_application_may_change_it_without_a_warning(program):
    source = """
        import logging, os, sys
        from chronosd import Worker, handler

        logging.basicConfig(stream=sys.stdout, level="WARNING")

        @handler(retention="1h")
        def where():
            return os.getcwd()

        with Worker([where], concurrency=4, **KEYS):
            where.enqueue().result()
            os.chdir("/")
            print(where.enqueue().result())
    """
    output = output_of(program(source))
    assert "/" in output.splitlines()
    assert "working directory" not in output
